//! `k3s-server undelete`: brings the deleted objects of a namespace back from a backup.

use std::collections::BTreeSet;
use std::io::{self, Write};

use clap::Args;
use k3s_server_appliance::conditions::VolumeOverview;
use k3s_server_appliance::conditions::formatting::unix;
use k3s_server_base::env::host;
use k3s_server_base::fix_steps::quoted;
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::objects::selector::LabelSelector;
use k3s_server_k3s::service::api_client::ApiClient;

use super::admin::AdminError;
use super::call::{CommandContext, require_server};
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use super::prompt::confirm;
use super::snapshot::requests::list_all;
use crate::undelete::backups::Backups;
use crate::undelete::search::{OtherBackups, Search, SearchResult};
use crate::undelete::{self, Cluster, Scope, UndeleteError, preview};

/// The number of namespaces for which `status` prints the command.
const OFFERS_MAX: usize = 5;

/// The longest name of a namespace.
const NAME_BYTES_MAX: usize = 63;

/// Bring a deleted app back from a backup, with its Secrets and data
///
/// Run this as root on any server. The command creates the objects that a backup has in the
/// namespace and the cluster lacks. It changes no existing object. Each claim gets its retained
/// volume or its newest copy before any pod starts. The command shows a preview, and asks for
/// confirmation. After an interruption, run it again.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct UndeleteArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// The app's namespace, which need not exist
    #[arg(value_parser = parse_namespace)]
    namespace: String,
    /// A name from `etcd-snapshot ls`, or a file [default: the newest backup that has something to
    /// bring back]
    #[arg(long, value_name = "BACKUP")]
    from: Option<String>,
    /// Only the objects with these labels, with their claims, the Secrets that they own, and their
    /// Helm releases
    #[arg(long, short = 'l')]
    selector: Option<LabelSelector>,
    /// Show the preview, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

fn parse_namespace(text: &str) -> Result<String, &'static str> {
    let is_allowed = |it: char| it.is_ascii_lowercase() || it.is_ascii_digit() || it == '-';
    if text.is_empty() || text.len() > NAME_BYTES_MAX || !text.chars().all(is_allowed) {
        return Err("expected the name of a namespace: at most 63 of a-z, 0-9 and -");
    }
    Ok(text.to_owned())
}

impl From<UndeleteError> for CommandFailure {
    fn from(UndeleteError { text, fix }: UndeleteError) -> Self {
        failed(text.replace(|it: char| it.is_control() && it != '\n', " ")).remedied(fix)
    }
}

pub(super) fn run(args: UndeleteArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config_of_k3s()?;
    require_server(&config)?;
    let scope = Scope { namespace: args.namespace, selector: args.selector.unwrap_or_default() };
    let datastore = ClientTarget::of(&config);
    let api = ApiClient::of(&config.data_dir).map_err(UndeleteError::from)?;
    let mut cluster = Cluster::new(api, datastore.clone(), &scope.namespace);

    let (files, unlisted) = block_on(list_all(&datastore, config.backups.s3.clone()))??;
    let mut backups = block_on(Backups::new(&config, datastore, files, &unlisted))??;
    let found = Search::new(&mut backups, &mut cluster, &scope).plan(args.from.as_deref())?;

    let namespace = &scope.namespace;
    let now = unix(host::env().clock.wall());
    let undeletion = match found {
        SearchResult::Missing(undeletion) => undeletion,
        SearchResult::AlreadyBack(backup, others) => {
            let text = preview::already_back(&backup, &others, namespace, now);
            return print_with_state(&text, &mut cluster, namespace, call.out);
        }
        SearchResult::NothingMissing => {
            let text =
                preview::already_back("the backups", &OtherBackups::default(), namespace, now);
            return print_with_state(&text, &mut cluster, namespace, call.out);
        }
    };

    // A closed pipe would otherwise end the command with the status of a success.
    let preview = preview::text(&undeletion, namespace, now);
    writeln!(call.out, "{preview}\n").and_then(|()| call.out.flush()).map_err(failed)?;
    if args.dry_run {
        return Ok(writeln!(call.out, "This was a dry run, and nothing was changed.")?);
    }
    if !args.yes && !confirm("Bring these objects back?") {
        return Err(AdminError::NotConfirmed.into());
    }
    Ok(undelete::run::run(&undeletion, &backups, &mut cluster, call.out)?)
}

/// Prints why nothing comes back, the claims that lack their data all the same, and the pods.
fn print_with_state(
    text: &str,
    cluster: &mut Cluster,
    namespace: &str,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    writeln!(out, "{text}")?;
    for line in preview::recreated(&cluster.recreated_claims()?, namespace) {
        writeln!(out, "{line}")?;
    }
    Ok(writeln!(out, "\n{}", undelete::describe_pods(cluster)?)?)
}

/// Prints the lines of `status` that name this command for the claims that have left only copies.
pub(super) fn print_offer(volumes: &[VolumeOverview], out: &mut dyn Write) -> io::Result<()> {
    let (deleted, existing): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.node.is_empty());
    let namespaces: BTreeSet<_> = deleted
        .iter()
        .filter(|volume| existing.iter().all(|other| other.claim != volume.claim))
        .filter_map(|volume| Some(volume.claim.split_once('/')?.0))
        .collect();

    for namespace in namespaces.iter().take(OFFERS_MAX) {
        let text = format!(
            "a claim in {namespace} was deleted; `k3s-server undelete {}` brings its app back",
            quoted(namespace)
        );
        writeln!(out, "{}", hanging("volumes: ", &text))?;
    }
    if namespaces.len() > OFFERS_MAX {
        let more = namespaces.len() - OFFERS_MAX;
        writeln!(out, "volumes: {more} more such namespaces; see `k3s-server volume list`")?;
    }
    Ok(())
}
