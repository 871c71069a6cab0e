//! The command `upgrade`.

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches, value_parser};

use super::options::with_keys;
use super::{Failure, rollout};
use k3s_server_appliance::boards::Board;
use k3s_server_appliance::rollout::Plan;
use k3s_server_appliance::rollout::upgrade::{FileKind, Key, Signed, Source, Statement, Upgrade};
use k3s_server_appliance::upgrade::begin::{self, BeginError};
use k3s_server_appliance::upgrade::files::Incoming;
use k3s_server_appliance::upgrade::{apt, keys};
use k3s_server_base::env::{Env, host};
use k3s_server_cluster::client::{Connection, block_on};
use k3s_server_platform::installer::release::{Checksum, Version};
use k3s_server_platform::installer::{self, InstallError};
use k3s_server_platform::k3s::worker;
use k3s_server_settings::config::Config;

const NAME: &str = "upgrade";

/// What is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Upgrade all boards; whether to follow the rollout.
    Begin(Wanted, bool),
    /// Trust a key on this board; without one, print this board's own.
    Trust(Option<Key>),
}

/// What is to be installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// apt's updates.
    Updates,
    /// A release of K3s.
    Release(Version),
    /// Files of this board, and the checksums that they must have, if any.
    Files(FileKind, Vec<PathBuf>, Vec<Checksum>),
}

/// The parser of the command.
pub(super) fn parser() -> clap::Command {
    let value =
        |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    let trust = with_keys(clap::Command::new("trust"), false)
        .about("Let this board install the files that root hands to another one")
        .arg(
            Arg::new("signer")
                .value_name("KEY")
                .value_parser(value_parser!(Key))
                .help("Root's key on that board [default: print the one of this board]"),
        );
    with_keys(clap::Command::new(NAME), false)
        .about("Install apt's updates, a package or a new K3s on one board after the other")
        .long_about(
            "Install apt's updates, a package or a new K3s on one board after the other, servers \
             first. Run it as root on any server. It begins with a backup, and reboots a board that \
             needs it. A board that fails stops the rollout. K3s never goes back and skips no minor \
             version; a patch release that does not become ready is taken back.",
        )
        .args([
            value("deb", "FILE")
                .value_parser(value_parser!(PathBuf))
                .action(ArgAction::Append)
                .help("A package, in place of apt's updates [list]"),
            value("k3s", "VERSION|FILE")
                .value_parser(release_or_file)
                .conflicts_with("deb")
                .help("A release of K3s or its program, in place of apt's updates"),
            value("sha256", "HEX")
                .value_parser(value_parser!(Checksum))
                .action(ArgAction::Append)
                .help("Checksum that the file must have; one for each file"),
            rollout::no_wait(),
        ])
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
        .subcommand(trust)
}

fn release_or_file(text: &str) -> Result<String, &'static str> {
    let is_one = text.parse::<Version>().is_ok() || Path::new(text).exists();
    is_one.then(|| text.to_owned()).ok_or("expected a release such as v1.36.3+k3s1, or a file")
}

/// Reads its arguments. Returns them with those that hold the keys of the configuration.
pub(super) fn request(matches: &ArgMatches) -> Result<(&ArgMatches, Request), Failure> {
    if let Some((_, trust)) = matches.subcommand() {
        return Ok((trust, Request::Trust(trust.get_one("signer").cloned())));
    }
    let checksums: Vec<Checksum> =
        matches.get_many("sha256").into_iter().flatten().cloned().collect();
    let given = checksums.len();
    let wanted = match (matches.get_one::<String>("k3s"), matches.get_many::<PathBuf>("deb")) {
        (Some(text), _) => match text.parse() {
            Ok(version) => Wanted::Release(version),
            Err(_) => Wanted::Files(FileKind::K3s, vec![text.into()], checksums),
        },
        (None, Some(files)) => Wanted::Files(FileKind::Deb, files.cloned().collect(), checksums),
        (None, None) => Wanted::Updates,
    };
    let files = if let Wanted::Files(_, files, _) = &wanted { files.len() } else { 0 };
    if given != 0 && given != files {
        let text = format!("found {given} of --sha256 for {files} files, expected one for each");
        return Err(Failure { exit: super::Exit::Usage, text, fix: None });
    }
    Ok((matches, Request::Begin(wanted, rollout::waits(matches))))
}

/// Does it.
pub(super) fn run(config: &Config, request: Request, out: &mut dyn Write) -> Result<(), Failure> {
    let env = host::env();
    let needs_root = matches!(request, Request::Trust(_) | Request::Begin(Wanted::Files(..), _));
    if needs_root && !nix::unistd::geteuid().is_root() {
        return Err(Failure::failed("only root can vouch for a file or a key"));
    }
    match request {
        Request::Trust(Some(key)) => {
            block_on(keys::trust(&env, &key))?.map_err(about(keys::TRUSTED))?;
            Ok(writeln!(out, "this board installs what {key} has signed")?)
        }
        Request::Trust(None) => {
            let own = block_on(keys::own(&env))?.map_err(about("root's key"))?;
            Ok(writeln!(out, "{}", begin::trust_remedy(&own.public()))?)
        }
        Request::Begin(..) if worker::is_worker(config) => {
            Err(Failure::failed("this board is a worker; an upgrade begins on a server"))
        }
        Request::Begin(wanted, waits) => {
            let connection = Connection::of(config);
            let (plan, backup) = block_on(prepare(&connection, &env, wanted))??;
            writeln!(out, "Snapshot {backup} saved.")?;
            rollout::begin_and_follow(&connection, plan, waits, out)
        }
    }
}

fn about<E: Display>(what: impl Display) -> impl Fn(E) -> Failure {
    move |error| Failure::failed(format!("{what}: {error}"))
}

fn refused(error: BeginError) -> Failure {
    Failure::failed(format!("nothing was upgraded: {error}")).remedied(error.remedy())
}

async fn prepare(
    connection: &Connection,
    env: &Env,
    wanted: Wanted,
) -> Result<(Plan, String), Failure> {
    let check = async |k3s| begin::check(connection, env, k3s, None).await.map_err(refused);
    let (boards, upgrade) = match wanted {
        Wanted::Updates => (check(None).await?, Upgrade::Updates),
        Wanted::Release(to) => (check(Some(to)).await?, Upgrade::K3s(to, Source::Release)),
        Wanted::Files(kind, paths, checksums) => {
            // A board in its turn would delete the copies.
            check(None).await?;
            hand_in(connection, env, kind, &paths, &checksums).await?
        }
    };
    let name = format!("upgrade to {upgrade}");
    begin::prepare(connection, &boards, &name, vec![upgrade]).await.map_err(refused)
}

/// Examines and signs the files, and leaves them where the daemon serves them.
async fn hand_in(
    connection: &Connection,
    env: &Env,
    kind: FileKind,
    paths: &[PathBuf],
    checksums: &[Checksum],
) -> Result<(Vec<Board>, Upgrade), Failure> {
    let (mut copies, mut k3s) = (Vec::new(), None);
    for (at, path) in paths.iter().enumerate() {
        let origin = path.display().to_string();
        let copy = Incoming::copy(env, path).await.map_err(about(&origin))?;
        let unfit = |error: InstallError| Failure::failed(error.to_string());
        let found = copy.checksum();
        if let Some(expected) = checksums.get(at).filter(|expected| **expected != found).cloned() {
            return Err(unfit(InstallError::Checksum { origin, found, expected }));
        }
        let label = match kind {
            FileKind::Deb => apt::label(copy.path()).map_err(about(&origin))?,
            FileKind::K3s => {
                let named = installer::examine(copy.path(), origin.clone(), None).map_err(unfit)?;
                k3s = Some(named.parse().map_err(about(format!("{origin} is K3s {named}")))?);
                format!("K3s {named}")
            }
        };
        copies.push((copy, label));
    }
    if kind == FileKind::Deb {
        let packages: Vec<&Path> = copies.iter().map(|(copy, _)| copy.path()).collect();
        apt::would_install(&packages).map_err(about("nothing was upgraded"))?;
    }
    let own = keys::own(env).await.map_err(about("root's key"))?;
    let boards = begin::check(connection, env, k3s, Some(&own.public())).await.map_err(refused)?;
    let here = boards.iter().filter(|board| board.is_own);
    let holder: Vec<String> = here.flat_map(|board| board.member.peer_urls.clone()).collect();
    let mut files: Vec<Signed> = Vec::new();
    for (copy, label) in copies {
        let (checksum, length, holder) = (copy.checksum(), copy.length(), holder.clone());
        let file = own.sign(Statement { kind, label, checksum, length, holder });
        copy.keep(env, &file).map_err(about(&file))?;
        files.push(file);
    }
    let upgrade = match k3s {
        Some(version) => Upgrade::K3s(version, Source::File(Box::new(files.remove(0)))),
        None => Upgrade::Packages(files),
    };
    Ok((boards, upgrade))
}
