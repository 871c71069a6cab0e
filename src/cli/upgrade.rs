//! The `upgrade` command, which prepares an upgrade and starts its rollout.

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::call::CommandContext;
use super::failure::CommandFailure;
use super::failure::Exit;
use super::notice;
use super::options::ConfigFlags;
use super::rollout::{self, BudgetsFlag, WaitFlag};
use crate::cli::call::require_server;
use k3s_server_appliance::boards::ReportedBoard;
use k3s_server_appliance::rollout::RolloutPlan;
use k3s_server_appliance::rollout::command;
use k3s_server_appliance::rollout::record::upgrade::{
    FileStatement, K3sSource, PublicKey, SignedStatement, Upgrade, UpgradeFileKind,
};
use k3s_server_appliance::upgrade::begin::{self, BeginError};
use k3s_server_appliance::upgrade::files::IncomingFile;
use k3s_server_appliance::upgrade::{apt, keys};
use k3s_server_base::env::{Env, host};
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_cluster::client::{ClientTarget, block_on};
use k3s_server_k3s::install::{self, InstallError};
use k3s_server_k3s::release::{CHANNELS, Checksum, K3sVersion};
use k3s_server_k3s::service::program;
use k3s_server_settings::config::Config;

/// The notice of the checks, which also wait for newer reports before they refuse an upgrade.
const CHECK_NOTICE: &str = "Checking with a quorum of the servers that the upgrade can start.";

/// The software that an upgrade installs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WantedSoftware {
    /// The updates that apt offers.
    Updates,
    /// A release of K3s.
    Release(K3sVersion),
    /// Local files, with their expected checksums if any were given.
    Files(UpgradeFileKind, Vec<PathBuf>, Vec<Checksum>),
}

/// Install apt updates, a package or a new K3s release, one board at a time
///
/// Run it as root on any server. The upgrade starts with a backup, upgrades servers before workers,
/// and reboots each board that needs it. The rollout stops if a board fails. K3s can go back to
/// an earlier patch release, but not to an earlier minor version, and cannot skip one. A patch
/// release that does not become ready is rolled back.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct UpgradeArgs {
    #[command(flatten)]
    keys: ConfigFlags,
    /// Install this package instead of apt updates; may be repeated
    #[arg(long, value_name = "FILE")]
    deb: Vec<PathBuf>,
    /// Install this K3s release or binary instead of apt updates; a minor version such as v1.37
    /// means its newest release
    #[arg(long, value_name = "VERSION|FILE", value_parser = release_or_file)]
    #[arg(conflicts_with = "deb")]
    k3s: Option<String>,
    /// Expected SHA-256 checksum; give one for each file, in the same order
    #[arg(long, value_name = "HEX")]
    sha256: Vec<Checksum>,
    #[command(flatten)]
    wait: WaitFlag,
    #[command(flatten)]
    budgets: BudgetsFlag,
    #[command(subcommand)]
    command: Option<UpgradeCommand>,
}

#[derive(Subcommand)]
enum UpgradeCommand {
    /// Allow this board to install upgrade files that root has signed on another board
    Trust {
        #[command(flatten)]
        keys: ConfigFlags,
        /// Public signing key of the other board [default: print this board's key]
        #[arg(value_name = "KEY")]
        signer: Option<PublicKey>,
    },
}

fn release_or_file(text: &str) -> Result<String, &'static str> {
    let is_one = text.parse::<K3sVersion>().is_ok()
        || K3sVersion::first_of(text).is_some()
        || Path::new(text).exists();
    is_one
        .then(|| text.to_owned())
        .ok_or("expected a release such as v1.36.3+k3s1 or v1.37, or a file")
}

/// Returns the newest release of a minor version, according to the mirror or to K3s' own server.
fn newest_release(minor: K3sVersion, config: &Config) -> Result<K3sVersion, CommandFailure> {
    let mirror = Some(config.text("k3s-mirror")).filter(|mirror| !mirror.is_empty());
    let newest = install::newest_patch(mirror.unwrap_or(CHANNELS), minor).map_err(|error| {
        about("nothing was upgraded")(error)
            .fix(format!("name a file or the exact release, such as `--k3s {minor}`"))
    })?;

    // A channel that is out of date must not cause a downgrade.
    let installed = program::version().and_then(|text| text.parse::<K3sVersion>().ok());
    if let Some(installed) = installed.filter(|it| it.has_minor_of(newest) && *it > newest) {
        let text = format!(
            "nothing was upgraded: K3s is {installed}, but its channel names the earlier {newest}"
        );
        return Err(CommandFailure::failed(text)
            .fix(format!("to go back, run `k3s-server upgrade --k3s {newest}`")));
    }
    Ok(newest)
}

/// Determines from the arguments what to install.
fn wanted(
    args: &UpgradeArgs,
    config: &Config,
    out: &mut dyn Write,
) -> Result<WantedSoftware, CommandFailure> {
    let checksums = args.sha256.clone();
    let given = checksums.len();
    let wanted = match (&args.k3s, args.deb.clone()) {
        (Some(text), _) => match (text.parse(), K3sVersion::first_of(text)) {
            (Ok(version), _) => WantedSoftware::Release(version),
            (_, Some(minor)) if !Path::new(text).is_file() => {
                writeln!(out, "Looking up the newest patch release.")?;
                WantedSoftware::Release(newest_release(minor, config)?)
            }
            _ => WantedSoftware::Files(UpgradeFileKind::K3s, vec![text.into()], checksums),
        },
        (None, files) if files.is_empty() => WantedSoftware::Updates,
        (None, files) => WantedSoftware::Files(UpgradeFileKind::Deb, files, checksums),
    };
    let files = if let WantedSoftware::Files(_, files, _) = &wanted { files.len() } else { 0 };
    if given != 0 && given != files {
        let text =
            format!("found {given} --sha256 values for {files} files, expected one for each file");
        return Err(CommandFailure { exit: Exit::Usage, text, fix: None });
    }
    Ok(wanted)
}

pub(super) fn run(args: &UpgradeArgs, call: &mut CommandContext<'_>) -> Result<(), CommandFailure> {
    let config = call.config()?;
    let env = host::env();
    let wanted = wanted(args, &config, call.out)?;

    let uses_keys = args.command.is_some() || matches!(wanted, WantedSoftware::Files(..));
    if uses_keys && !nix::unistd::geteuid().is_root() {
        return Err(CommandFailure::failed(
            "only root can sign upgrade files or manage trusted keys",
        ));
    }
    if let Some(UpgradeCommand::Trust { signer, .. }) = &args.command {
        return trust(&env, signer.as_ref(), call);
    }
    require_server(&config)?;

    let connection = ClientTarget::of(&config);
    let (plan, backup) = block_on(prepare(&connection, &env, wanted, call.out))??;
    writeln!(call.out, "Snapshot {backup} saved.")?;

    let plan = RolloutPlan { ignores_budgets: args.budgets.ignore_budgets, ..plan };
    rollout::begin_and_follow(&connection, plan, args.wait.waits(), call.out)?;
    if args.wait.waits() {
        print_omissions(&connection, call)?;
    }
    Ok(())
}

/// Trusts the key of `signer`, or prints how other boards can trust this one.
fn trust(
    env: &Env,
    signer: Option<&PublicKey>,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    if let Some(key) = signer {
        block_on(keys::trust(env, key))?.map_err(about(keys::TRUSTED))?;
        return Ok(writeln!(call.out, "this board now accepts upgrade files signed with {key}")?);
    }

    let own = block_on(keys::own(env))?.map_err(about("root's signing key"))?;
    Ok(writeln!(call.out, "{}", begin::trust_fix(&own.public()))?)
}

/// Prints the software that the boards have not installed.
fn print_omissions(
    connection: &ClientTarget,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let mut withdrawn = None;
    for board in block_on(command::view(connection))??.boards {
        let facts = board.state.unwrap_or_default().facts;
        if !facts.kept_back.is_empty() {
            writeln!(call.out, "{}: apt has kept back {}", board.name, facts.kept_back.join(", "))?;
        }
        for url in &facts.failing_repositories {
            writeln!(call.out, "{}: apt could not get the updates from {url}", board.name)?;
        }
        withdrawn = withdrawn.max(facts.withdrawn_k3s);
    }

    if let Some(release) = withdrawn {
        writeln!(
            call.out,
            "K3s {release} is not installed automatically again, but later releases are."
        )?;
    }
    Ok(())
}

fn about<E: Display>(what: impl Display) -> impl Fn(E) -> CommandFailure {
    move |error| CommandFailure::failed(format!("{what}: {error}"))
}

fn refused(error: BeginError) -> CommandFailure {
    CommandFailure::failed(format!("nothing was upgraded: {error}")).fix_if_any(error.fix())
}

async fn prepare(
    connection: &ClientTarget,
    env: &Env,
    wanted: WantedSoftware,
    out: &mut dyn Write,
) -> Result<(RolloutPlan, String), CommandFailure> {
    let mut check = async |k3s| {
        let checking = begin::check(connection, env, k3s, None);
        notice::if_slow(CHECK_NOTICE, out, checking).await.map_err(refused)
    };
    let (boards, upgrade) = match wanted {
        WantedSoftware::Updates => (check(None).await?, Upgrade::Updates),
        WantedSoftware::Release(to) => {
            (check(Some(to)).await?, Upgrade::K3s(to, K3sSource::Release))
        }
        WantedSoftware::Files(kind, paths, checksums) => {
            // Check first that no rollout is running, because its steps would delete the copies.
            check(None).await?;
            writeln!(out, "Copying and checking the files.")?;
            stage_files(connection, env, kind, &paths, &checksums).await?
        }
    };

    writeln!(out, "Saving a snapshot of the datastore.")?;
    let name = format!("upgrade to {upgrade}");
    begin::prepare(connection, &boards, &name, vec![upgrade]).await.map_err(refused)
}

/// Verifies and signs the files, and stores them where the daemon serves them to the other boards.
async fn stage_files(
    connection: &ClientTarget,
    env: &Env,
    kind: UpgradeFileKind,
    paths: &[PathBuf],
    checksums: &[Checksum],
) -> Result<(Vec<ReportedBoard>, Upgrade), CommandFailure> {
    let mut verified = Vec::new();
    for (index, path) in paths.iter().enumerate() {
        verified.push(copy_and_verify(env, kind, path, checksums.get(index)).await?);
    }
    if kind == UpgradeFileKind::Deb {
        let packages: Vec<&Path> = verified.iter().map(|file| file.copy.path()).collect();
        apt::would_install(&packages).map_err(about("nothing was upgraded"))?;
    }

    let k3s = verified.last().and_then(|file| file.k3s);
    let own = keys::own(env).await.map_err(about("root's signing key"))?;
    let boards = begin::check(connection, env, k3s, Some(&own.public())).await.map_err(refused)?;
    let here = boards.iter().filter(|board| board.is_own);
    let holder: Vec<String> = here.flat_map(|board| board.member.peer_urls.clone()).collect();

    let mut files: Vec<SignedStatement> = Vec::new();
    for VerifiedFile { copy, label, .. } in verified {
        let file = own.sign(FileStatement {
            kind,
            label,
            checksum: copy.checksum(),
            length: copy.length(),
            holder: holder.clone(),
        });
        copy.keep(env, &file).map_err(about(&file))?;
        files.push(file);
    }

    let upgrade = match k3s {
        Some(version) => Upgrade::K3s(version, K3sSource::File(Box::new(files.remove(0)))),
        None => Upgrade::Packages(files),
    };
    Ok((boards, upgrade))
}

/// Root's copy of a file that the operator has named.
struct VerifiedFile {
    copy: IncomingFile,
    /// The name and version of the software.
    label: String,
    /// The version, if the file is a K3s binary.
    k3s: Option<K3sVersion>,
}

async fn copy_and_verify(
    env: &Env,
    kind: UpgradeFileKind,
    path: &Path,
    expected: Option<&Checksum>,
) -> Result<VerifiedFile, CommandFailure> {
    let origin = path.display().to_string();
    let unfit = |error: InstallError| CommandFailure::failed(error.to_string());
    let copy = IncomingFile::copy(env, path).await.map_err(about(&origin))?;

    let found = copy.checksum();
    if let Some(expected) = expected.cloned()
        && expected != found
    {
        return Err(unfit(InstallError::Checksum { origin, found, expected }));
    }

    match kind {
        UpgradeFileKind::Deb => {
            let label = apt::label(copy.path()).map_err(about(&origin))?;
            Ok(VerifiedFile { copy, label, k3s: None })
        }
        UpgradeFileKind::K3s => {
            let named = install::examine(copy.path(), origin.clone(), None).map_err(unfit)?;
            let version = named.parse().map_err(about(format!("{origin} is K3s {named}")))?;
            Ok(VerifiedFile { copy, label: format!("K3s {named}"), k3s: Some(version) })
        }
    }
}
