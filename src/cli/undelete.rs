//! `k3s-server undelete`: brings a deleted app back as it was.

use std::io::Write;

use clap::Args;

use super::admin::AdminError;
use super::call::{CommandContext, require_server};
use super::failure::{CommandFailure, failed};
use super::options::{AFTER_HELP, ConfigFlags};
use super::prompt::confirm;
use super::snapshot::requests::list_all;
use k3s_server_appliance::rollout::RunningCommand;
use k3s_server_base::env::host;
use k3s_server_base::formatting::unix;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::objects::selector::LabelSelector;
use k3s_server_k3s::service::api_client::ApiClient;
use k3s_server_settings::config::Config;
use k3s_server_undelete::backups::{Backups, LazyBackups};
use k3s_server_undelete::forget::{Erasure, Extent};
use k3s_server_undelete::{
    self, Cluster, EncryptionKeys, Request, Scope, SourceChoice, UndeleteError, listing, preview,
    search,
};

/// The longest name of a namespace.
const NAME_BYTES_MAX: usize = 63;

/// Bring a deleted app back as it was, with its Secrets and data
///
/// Run this as root on any server. The cluster keeps deleted objects for 30 days, and for as long
/// as their app has data, unless they take more than 32 MiB together. The command takes the latest
/// deletion of an app in the namespace, and creates the objects that the cluster lacks. Each claim
/// gets its retained volume or its newest copy before any pod starts. The command shows a preview,
/// and asks for confirmation. It exits with 0 only if the app is as it was. After an interruption,
/// run it again.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub(super) struct UndeleteArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// The app's namespace, which need not exist [default: list what can be brought back]
    #[arg(value_parser = parse_namespace)]
    namespace: Option<String>,
    /// A deletion that the preview lists, instead of the latest one of an app
    #[arg(long, value_name = "NUMBER", requires = "namespace", conflicts_with = "from")]
    deletion: Option<i64>,
    /// Take the objects from a backup: a name from `etcd-snapshot ls`, or a file
    #[arg(long, value_name = "BACKUP", requires = "namespace")]
    from: Option<String>,
    /// Only the objects with these labels, with what they refer to, the Secrets and claims that
    /// they own, and their Helm releases
    #[arg(long, short = 'l', requires = "namespace", value_parser = parse_selector)]
    selector: Option<TypedSelector>,
    /// Give the Secrets and claims of a new installation their earlier content, keep the present
    /// one, and restart their pods
    #[arg(long, requires = "namespace")]
    replace: bool,
    /// Erase the records of all deletions in the namespace, including its Secrets, but not the
    /// copies of its volumes
    #[arg(long, requires = "namespace", conflicts_with_all = ["deletion", "from", "selector", "replace"])]
    forget: bool,
    /// With --forget, also delete the copies of the namespace's deleted claims, and end their
    /// notices
    #[arg(long, requires = "forget", conflicts_with_all = ["deletion", "from", "selector", "replace"])]
    delete_copies: bool,
    /// Show the preview, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// A label selector with its text, which a printed command repeats.
#[derive(Clone)]
struct TypedSelector {
    text: String,
    selector: LabelSelector,
}

fn parse_selector(text: &str) -> Result<TypedSelector, String> {
    let selector = text.parse::<LabelSelector>().map_err(|error| error.to_string())?;
    Ok(TypedSelector { text: text.to_owned(), selector })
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
        failed(text.replace(|it: char| it.is_control() && it != '\n', " ")).fix_if_any(fix)
    }
}

pub(super) fn run(args: UndeleteArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config_of_k3s()?;
    require_server(&config)?;
    let now = unix(host::env().clock.wall());

    match &args.namespace {
        None => {
            let text = block_on(listing::text(&ClientTarget::of(&config), now))??;
            Ok(writeln!(call.out, "{text}")?)
        }
        Some(namespace) if args.forget => forget(&args, namespace, &config, now, call.out),
        Some(namespace) => bring_back(&args, namespace, &config, call.out),
    }
}

impl UndeleteArgs {
    fn request(&self, namespace: &str) -> Request {
        let selector = self.selector.as_ref().map(|typed| typed.selector.clone());
        let source = match (self.deletion, &self.from) {
            (Some(id), _) => SourceChoice::Deletion(id),
            (None, Some(backup)) => SourceChoice::Backup(backup.clone()),
            (None, None) => SourceChoice::Latest,
        };
        Request {
            scope: Scope {
                namespace: namespace.to_owned(),
                selector: selector.unwrap_or_default(),
            },
            selector_text: self.selector.as_ref().map(|typed| typed.text.clone()),
            source,
            may_replace: self.replace,
        }
    }

    fn confirm(&self, question: &str) -> Result<(), CommandFailure> {
        if self.yes || confirm(question) { Ok(()) } else { Err(AdminError::NotConfirmed.into()) }
    }
}

const DRY_RUN: &str = "This was a dry run, and nothing was changed.";

fn bring_back(
    args: &UndeleteArgs,
    namespace: &str,
    config: &Config,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let datastore = ClientTarget::of(config);
    let api = ApiClient::of(&config.data_dir).map_err(UndeleteError::from)?;
    let keys = EncryptionKeys::read(config);
    let mut cluster = Cluster::new(api, datastore.clone(), keys.clone(), namespace);

    let list_backups = || {
        let listed = block_on(list_all(&datastore, config.backups.s3.clone()))?;
        let (files, unlisted) = listed.map_err(UndeleteError::new)?;
        block_on(Backups::new(
            config,
            datastore.clone(),
            files,
            &unlisted,
            keys.secret_keys.clone(),
        ))?
    };
    let mut backups = LazyBackups::new(&list_backups);
    loop {
        let undeletion = search::plan(&args.request(namespace), &mut backups, &mut cluster)?;

        writeln!(out, "{}\n", preview::text(&undeletion, unix(host::env().clock.wall())))?;
        if args.dry_run {
            return Ok(writeln!(out, "{DRY_RUN}")?);
        }
        if undeletion.has_changes() {
            args.confirm("Bring these objects back?")?;
        }
        if k3s_server_undelete::run::take_back_volumes(&undeletion, &mut cluster)? {
            let _rollouts_wait = RunningCommand::announce(&datastore, "undelete")?;
            return Ok(k3s_server_undelete::run::run(&undeletion, &backups, &mut cluster, out)?);
        }
        writeln!(out, "A volume was deleted meanwhile, so the plan is made again.\n")?;
    }
}

fn forget(
    args: &UndeleteArgs,
    namespace: &str,
    config: &Config,
    now: i64,
    out: &mut dyn Write,
) -> Result<(), CommandFailure> {
    let datastore = ClientTarget::of(config);
    let keys = EncryptionKeys::read(config);
    let (extent, question) = if args.delete_copies {
        (Extent::RecordsAndCopies, "This cannot be undone. Delete these records and copies?")
    } else {
        (Extent::Records, "Erase these records?")
    };
    let erasure = block_on(Erasure::plan(&datastore, &keys, namespace, extent, out))??;

    writeln!(out, "{}\n", erasure.preview(now))?;
    if args.dry_run {
        return Ok(writeln!(out, "{DRY_RUN}")?);
    }
    args.confirm(question)?;
    block_on(erasure.carry_out(&datastore, out))??;
    Ok(writeln!(
        out,
        "The records are erased. The backups made since the deletions still have them."
    )?)
}
