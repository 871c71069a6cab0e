//! Installs and removes K3s.
//!
//! # Structure
//!
//! `default_release` chooses a [release](crate::release), `download` fetches it and its checksum,
//! and `place` replaces the binary on disk. This file decides whether the binary may be replaced.
//! [`start`] starts the units, and [`uninstall`] and [`purge`] remove K3s. For the installer
//! script, [`arguments`] and [`unlisted_flags`] parse the command line, [`plan`] decides on the
//! configuration, and [`companions`] creates the files that tools expect.
//!
//! # Invariants
//!
//! - A download is not executed before its checksum has been verified.
//! - An installed K3s changes its version only if the request names a release or a file.
//! - A K3s that was not installed here is replaced only at the operator's explicit request.

pub mod arguments;
mod changes;
pub mod companions;
mod default_release;
mod download;
mod error;
mod place;
pub mod plan;
pub mod purge;
pub mod start;
pub mod uninstall;
pub mod unlisted_flags;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use crate::BoardRole;
use k3s_server_base::env::Env;

use self::default_release::DefaultRelease;
use self::download::ReleaseDownload;
pub use self::download::{newest_in, newest_patch};
pub use self::error::InstallError;
use self::place::{BinaryLocation, CopyError};
use crate::generated_config::variables;
use crate::release::{Architecture, Checksum, K3sVersion};
use crate::service::detect::K3sInstallation;
use crate::service::program;
use k3s_server_base::env::small_file;
use k3s_server_settings::config::EnvVariables;

const DIRECTORY: &str = "/usr/local/lib/k3s-server";
const RECORD: &str = "/usr/local/lib/k3s-server/k3s.sha256";
/// The file with the version that the operator has last requested by name.
const REQUESTED: &str = "/usr/local/lib/k3s-server/k3s.requested";
const VARIABLES: &str = "/etc/default/k3s";
const LOCK: &str = "/run/k3s-server-install.lock";

/// The commands that K3s provides. The binary selects its function by the name under which it is
/// run.
const LINKS: [&str; 3] = ["kubectl", "crictl", "ctr"];

/// The installation that the operator requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallRequest {
    /// A local binary to install instead of a download.
    pub file: Option<PathBuf>,
    /// The release to install instead of the default one.
    pub version: Option<K3sVersion>,
    /// The checksum that the binary must have.
    pub checksum: Option<Checksum>,
    /// The base URL of the releases.
    pub releases: String,
    /// Whether any installed binary may be overwritten.
    pub replace: bool,
}

/// The effect of an installation on K3s' binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BinaryChange {
    /// The requested binary was already installed.
    Kept,
    /// The binary was installed for the first time.
    New,
    /// The binary has replaced another one.
    Replaced,
}

/// The binary that was installed before.
struct InstalledBinary {
    /// The checksum, or `None` for a dangling link.
    checksum: Option<Checksum>,
    /// The version, or `None` if the binary does not run or reports no release.
    version: Option<K3sVersion>,
    is_ours: bool,
}

impl InstalledBinary {
    /// Returns whether the installed binary satisfies the request for a release. `checksum` is that
    /// of the requested binary, if it is known.
    fn suffices(&self, request: &InstallRequest, checksum: Option<&Checksum>) -> bool {
        let is_same_version = self.version.is_some() && self.version == request.version;
        let is_same_file = checksum.is_some() && checksum == self.checksum.as_ref();
        let needs_same_file = request.checksum.is_some() || request.replace || !self.is_ours;
        is_same_version && (is_same_file || !needs_same_file)
    }

    /// Checks that this version may replace the installed binary.
    fn check_replacement(
        &self,
        next: Option<K3sVersion>,
        request: &InstallRequest,
    ) -> Result<(), InstallError> {
        match (self.version, next) {
            _ if request.replace => Ok(()),
            (version, _) if !self.is_ours => {
                let found = version.map_or("a file".to_owned(), |it| format!("a K3s {it}"));
                Err(InstallError::Foreign { path: program::path(), found })
            }
            (Some(from), Some(to)) if !from.upgrades_to(to) => Err(InstallError::Step { from, to }),
            _ => Ok(()),
        }
    }
}

/// Installs the binary and its links, and reports each step.
pub async fn install(
    env: &Env,
    request: &InstallRequest,
    report: &mut dyn FnMut(String),
) -> Result<BinaryChange, InstallError> {
    let _lock = lock(env)?;
    let program = program::path();
    let location = BinaryLocation { env, program: &program, record: Path::new(RECORD) };

    let programs = location.program.parent().unwrap_or(Path::new("/"));
    for directory in [programs, Path::new(DIRECTORY)] {
        let made = DirBuilder::new().recursive(true).mode(0o755).create(directory);
        let synced = made.and_then(|()| env.disk.sync_dir(&directory.join("..")));
        synced.map_err(InstallError::at(directory))?;
    }

    // The staged file of an interrupted run is discarded first, and that of a failure afterwards.
    location.discard()?;
    let change = install_binary(&location, request, report).await;
    let discarded = location.discard();
    let change = change?;
    discarded?;

    if let Some(version) = request.version.filter(|version| !was_requested(*version)) {
        let path = Path::new(REQUESTED);
        let line = format!("{version}\n");
        small_file::replace(env, path, line.as_bytes()).await.map_err(InstallError::at(path))?;
    }

    link_commands(location.program, report).map_err(InstallError::at(programs))?;
    env.disk.sync_dir(programs).map_err(InstallError::at(programs))?;
    Ok(change)
}

/// Puts an earlier binary from the same directory back. It is renamed, so a full card is no
/// obstacle.
pub async fn put_back(env: &Env, earlier: &Path) -> Result<(), InstallError> {
    let _lock = lock(env)?;
    let program = program::path();
    BinaryLocation { env, program: &program, record: Path::new(RECORD) }.put_back(earlier).await
}

/// Returns whether this is the version that the operator has last named on this board.
pub fn was_requested(version: K3sVersion) -> bool {
    fs::read_to_string(REQUESTED).is_ok_and(|text| text.trim().parse() == Ok(version))
}

/// Returns whether k3s-server has installed this board's K3s, which has this version, without the
/// operator naming that version.
pub fn is_default(env: &Env, version: K3sVersion) -> bool {
    let program = program::path();
    let location = BinaryLocation { env, program: &program, record: Path::new(RECORD) };
    let is_ours = |checksum| location.is_ours(&checksum).unwrap_or(false);
    !was_requested(version) && location.installed().ok().flatten().is_some_and(is_ours)
}

fn lock(env: &Env) -> Result<impl Sized, InstallError> {
    env.disk.lock(Path::new(LOCK)).map_err(|error| {
        let is_held = error.kind() == io::ErrorKind::WouldBlock;
        if is_held { InstallError::Busy } else { InstallError::at(Path::new(LOCK))(error) }
    })
}

/// Saves the installation's proxy for K3s, as K3s' own installer does, unless K3s already has an
/// environment file. Returns the path of the file if it was written.
pub async fn keep_proxy(
    env: &Env,
    own: &EnvVariables,
) -> Result<Option<&'static Path>, InstallError> {
    let path = Path::new(VARIABLES);
    let proxy = variables::proxy(own);
    if proxy.is_empty() || path.exists() {
        return Ok(None);
    }

    let written = small_file::replace(env, path, variables::text(&proxy).as_bytes()).await;
    written.map(|()| Some(path)).map_err(InstallError::at(path))
}

/// Installs the file or the release that the request names. Without either, a board keeps the
/// version of its K3s, because a change of the minor version needs the operator's command.
async fn install_binary(
    location: &BinaryLocation<'_>,
    request: &InstallRequest,
    report: &mut dyn FnMut(String),
) -> Result<BinaryChange, InstallError> {
    let present = present(location)?;
    let version = request.version.or(present.as_ref().and_then(|present| present.version));

    match (&request.file, version) {
        (Some(file), _) => {
            let staged = copy(location, file, request.checksum.as_ref()).await?;
            replace(location, request, present.as_ref(), staged, report).await
        }
        (None, Some(version)) => {
            install_release(location, request, present.as_ref(), version, report).await
        }
        // A release candidate or a custom build has a version that cannot be parsed.
        (None, None)
            if !request.replace
                && present.as_ref().is_some_and(|present| present.is_ours)
                && program::version().is_some() =>
        {
            report("keeping the installed K3s, which is no regular release".to_owned());
            Ok(BinaryChange::Kept)
        }
        (None, None) => install_default(location, request, present.as_ref(), report).await,
    }
}

/// Installs the first [`DefaultRelease`] that can be downloaded.
async fn install_default(
    location: &BinaryLocation<'_>,
    request: &InstallRequest,
    present: Option<&InstalledBinary>,
    report: &mut dyn FnMut(String),
) -> Result<BinaryChange, InstallError> {
    let mut source = DefaultRelease::FIRST;

    loop {
        let installed = match source.resolve(&request.releases) {
            Ok(version) => {
                report(source.reason(version));
                install_release(location, request, present, version, report).await
            }
            Err(error) => Err(error),
        };
        let Err(error) = &installed else { return installed };
        let Some(fallback) = source.fallback(error) else { return installed };

        report(format!("warning: cannot get K3s from {}: {error}", source.name()));
        location.discard()?;
        source = fallback;
    }
}

/// Downloads and installs a release, unless the installed binary suffices.
async fn install_release(
    location: &BinaryLocation<'_>,
    request: &InstallRequest,
    present: Option<&InstalledBinary>,
    version: K3sVersion,
    report: &mut dyn FnMut(String),
) -> Result<BinaryChange, InstallError> {
    let request = InstallRequest { version: Some(version), ..request.clone() };
    let Some(staged) = fetch_if_needed(location, &request, present, version, report).await? else {
        report(format!("K3s {version} is installed already"));
        return Ok(BinaryChange::Kept);
    };
    replace(location, &request, present, staged, report).await
}

/// Puts the staged binary, which has this origin and checksum, in place.
async fn replace(
    location: &BinaryLocation<'_>,
    request: &InstallRequest,
    present: Option<&InstalledBinary>,
    (origin, checksum): (String, Checksum),
    report: &mut dyn FnMut(String),
) -> Result<BinaryChange, InstallError> {
    let version = examine(&location.staged(), origin, request.version)?;
    if let Some(present) = present {
        // If an identical binary does not run, it has lost its execute permission and is replaced.
        let is_same = present.checksum.as_ref() == Some(&checksum);
        if is_same && program::version().is_some() {
            report(format!("K3s {version} is installed already"));
            return Ok(BinaryChange::Kept);
        }
        present.check_replacement(version.parse().ok(), request)?;
    }

    let ours = present.filter(|present| present.is_ours);
    location.commit(&checksum, ours.and_then(|ours| ours.checksum.as_ref())).await?;
    report(format!(
        "installed K3s {version} as {}\n  SHA-256 {checksum}",
        location.program.display()
    ));

    let Some(present) = present else { return Ok(BinaryChange::New) };
    let before = present.version.map_or("another file".to_owned(), |it| format!("K3s {it}"));
    report(format!("it replaces {before}"));
    Ok(BinaryChange::Replaced)
}

/// Stages the requested release like [`fetch`], or returns `None` if the installed binary suffices.
async fn fetch_if_needed(
    location: &BinaryLocation<'_>,
    request: &InstallRequest,
    present: Option<&InstalledBinary>,
    wanted: K3sVersion,
    report: &mut dyn FnMut(String),
) -> Result<Option<(String, Checksum)>, InstallError> {
    let known = request.checksum.clone();
    if present.is_some_and(|present| present.suffices(request, known.as_ref())) {
        return Ok(None);
    }

    let architecture = Architecture::own().ok_or(InstallError::NoRelease)?;
    let download = ReleaseDownload::new(&request.releases, wanted, architecture);
    let expected = match known {
        Some(checksum) => checksum,
        None => download.checksum()?,
    };
    if let Some(present) = present {
        if present.suffices(request, Some(&expected)) {
            return Ok(None);
        }
        present.check_replacement(Some(wanted), request)?;
    }

    report(format!("downloading {}", download.origin()));
    fetch(location, &download, &expected).await.map(Some)
}

fn present(location: &BinaryLocation<'_>) -> Result<Option<InstalledBinary>, InstallError> {
    let checksum = location.installed()?;
    if checksum.is_none() && !location.program.is_symlink() {
        return Ok(None);
    }
    let version = program::version().and_then(|version| version.parse().ok());
    let is_recorded = checksum.as_ref().map_or(Ok(false), |checksum| location.is_ours(checksum))?;
    let is_ours = is_recorded || was_upgraded_in_place(location)?;
    Ok(Some(InstalledBinary { checksum, version, is_ours }))
}

/// Returns whether another tool, such as system-upgrade-controller, has overwritten the K3s that
/// was installed here with another release. K3s' own installer would also have written a unit.
fn was_upgraded_in_place(location: &BinaryLocation<'_>) -> Result<bool, InstallError> {
    let mut installations = BoardRole::ALL.into_iter().filter_map(K3sInstallation::of_host);
    Ok(!location.recorded()?.is_empty()
        && !installations.any(|found| found.is_foreign)
        && program::version().is_some())
}

/// Stages a local file. Returns its name, for use in messages, and its checksum.
async fn copy(
    location: &BinaryLocation<'_>,
    file: &Path,
    expected: Option<&Checksum>,
) -> Result<(String, Checksum), InstallError> {
    let mut source = File::open(file).map_err(InstallError::at(file))?;
    let found = stage(location, &mut source, InstallError::at(file)).await?;
    verified(file.display().to_string(), found, expected)
}

/// Stages a download. Returns its URL, for use in messages, and its checksum.
async fn fetch(
    location: &BinaryLocation<'_>,
    download: &ReleaseDownload,
    expected: &Checksum,
) -> Result<(String, Checksum), InstallError> {
    let broken =
        |why: io::Error| InstallError::Download { url: download.origin(), why: why.to_string() };
    let found = stage(location, &mut download.program()?, broken).await?;
    verified(download.origin(), found, Some(expected))
}

async fn stage(
    location: &BinaryLocation<'_>,
    source: &mut dyn Read,
    unreadable: impl FnOnce(io::Error) -> InstallError,
) -> Result<Checksum, InstallError> {
    let executable = |path: &Path| fs::set_permissions(path, fs::Permissions::from_mode(0o755));
    location.stage(source, executable).await.map_err(|error| match error {
        CopyError::Source(error) => unreadable(error),
        CopyError::Card(error) => InstallError::at(location.program)(error),
    })
}

fn verified(
    origin: String,
    found: Checksum,
    expected: Option<&Checksum>,
) -> Result<(String, Checksum), InstallError> {
    match expected.filter(|expected| **expected != found).cloned() {
        Some(expected) => Err(InstallError::Checksum { origin, found, expected }),
        None => Ok((origin, found)),
    }
}

/// Returns the version of a staged binary, after checking that it is a K3s that runs on this board.
pub fn examine(
    staged: &Path,
    origin: String,
    named: Option<K3sVersion>,
) -> Result<String, InstallError> {
    let mut header = Vec::new();
    let read = File::open(staged).and_then(|file| file.take(64).read_to_end(&mut header));
    read.map_err(InstallError::at(staged))?;
    let unfit =
        |found: String, expected: String| InstallError::WrongBinary { origin, found, expected };
    if let Some(own) = Architecture::own()
        && let Some(other) = own.other_in(&header)
    {
        let expected = format!("one for {}, which a release calls {}", own.name, own.file);
        return Err(unfit(format!("is a program for {other}"), expected));
    }
    // K3s' installer script must not be run, because it installs K3s regardless of its arguments.
    let is_installer = header.starts_with(b"#!")
        && fs::read_to_string(staged).is_ok_and(|text| text.contains("INSTALL_K3S_"));
    if is_installer {
        return Err(unfit("is K3s' installer script".to_owned(), "K3s' program".to_owned()));
    }
    match (program::version_of(staged), named) {
        (None, _) => {
            Err(unfit("does not answer --version as K3s".to_owned(), "K3s' program".to_owned()))
        }
        (Some(found), Some(named)) if found != named.to_string() => {
            Err(unfit(format!("is K3s {found}"), named.to_string()))
        }
        (Some(found), _) => Ok(found),
    }
}

/// Creates the links for K3s' commands, except for commands that the board already has.
fn link_commands(program: &Path, report: &mut dyn FnMut(String)) -> io::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let k3s = fs::canonicalize(program)?;
    let programs = program.parent().unwrap_or(program);
    for name in LINKS {
        let directories = std::env::split_paths(&path).chain([programs.to_owned()]);
        let mut paths = directories.map(|directory| directory.join(name));
        match paths.find(|location| location.symlink_metadata().is_ok()) {
            None => symlink(program.file_name().unwrap_or_default(), programs.join(name))?,
            Some(found) if fs::canonicalize(&found).is_ok_and(|target| target == k3s) => {}
            Some(other) => {
                report(format!("{} stays; that of K3s is `k3s {name}`", other.display()))
            }
        }
    }
    Ok(())
}
