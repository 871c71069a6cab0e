//! Finds the unit and the binary of this board's K3s, for the import, the handover, health checks,
//! rollouts and upgrades.
//!
//! K3s' installer may name the unit `k3s-NAME`, and some playbooks use `k3s-node`. A generator then
//! adds the usual name as an alias ([`write_aliases`]). As a result our drop-in applies to that
//! unit, the package's own unit is hidden, and `systemctl restart k3s` works on every board.

pub(crate) mod service;
mod unit_syntax;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use self::service::{K3sService, matching};
use crate::service::units::of_k3s;
use crate::{BoardRole, K3sPaths};
use k3s_server_base::isolation::k3s_location;
use k3s_server_host::systemctl::DATASTORE;

/// The path at which `k3s install`, K3s' installer and the image put the binary.
pub const USUAL_PROGRAM: &str = "/usr/local/bin/k3s";

/// The directories in which a unit finds a binary that it names without a path, as the package's
/// units do.
const SEARCH_PATH: [&str; 5] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/opt/bin"];

/// The directory in which systemd puts the masks from the kernel's command line.
const EARLY_UNITS: &str = "/run/systemd/generator.early";

/// The K3s installation of a board.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct K3sInstallation {
    /// The name of the unit, as it appears in the journal.
    pub unit: String,
    /// The path of the binary.
    pub program: PathBuf,
    /// Whether the unit comes from somewhere other than our package.
    pub is_foreign: bool,
    /// Whether the operator has masked the unit.
    pub is_masked: bool,
}

/// A unit that runs K3s and does not come from our package.
struct ForeignUnit {
    name: String,
    path: PathBuf,
    role: BoardRole,
}

/// Returns the foreign units among the administrator's units, and among other packages' units whose
/// names start with `k3s`.
fn foreign_units(paths: &K3sPaths) -> Vec<ForeignUnit> {
    let mut found: Vec<ForeignUnit> = Vec::new();
    for (at, dir) in paths.units.iter().enumerate() {
        for path in matching(&dir.join(if at == 0 { "*.service" } else { "k3s*.service" })) {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let is_alias = fs::read_link(&path).is_ok_and(|target| !target.ends_with(&name));
            let text = fs::read_to_string(&path).unwrap_or_default();
            let is_ours = text.contains("Documentation=man:k3s-server(8)");
            let is_known = found.iter().any(|unit| unit.name == name);
            if !(is_alias || is_ours || is_known || name.contains('@')) && text.contains("k3s") {
                let role = K3sService::of(paths, &name).is_worker().map(BoardRole::worker_if);
                found.extend(role.map(|role| ForeignUnit { name, path, role }));
            }
        }
    }
    found
}

fn has_own_file(paths: &K3sPaths, unit: &str) -> bool {
    paths.units.first().is_some_and(|dir| dir.join(unit).symlink_metadata().is_ok())
}

/// Returns the unit for a role. If there are several candidates, this is the one with the usual
/// name.
pub(crate) fn unit_of(paths: &K3sPaths, role: BoardRole) -> String {
    unit_among(&foreign_units(paths), paths, role)
}

/// Returns the results of [`unit_of`] and [`unit_problem`] from one reading of all units.
pub(crate) fn unit_with_problem(
    paths: &K3sPaths,
    role: BoardRole,
) -> (String, Option<(String, String)>) {
    let units = foreign_units(paths);
    (unit_among(&units, paths, role), problem_among(&units, paths, role))
}

fn unit_among(units: &[ForeignUnit], paths: &K3sPaths, role: BoardRole) -> String {
    let candidates = units.iter().filter(|unit| unit.role == role && unit.name != DATASTORE);
    match Vec::from_iter(candidates)[..] {
        [only] if !has_own_file(paths, of_k3s(role)) => only.name.clone(),
        _ => of_k3s(role).to_owned(),
    }
}

impl K3sInstallation {
    /// Finds the installation of this host for a server or a worker. Returns `None` without a K3s
    /// binary.
    pub fn of_host(role: BoardRole) -> Option<Self> {
        Self::find(&K3sPaths::default(), role)
    }

    /// Finds the installation at these paths.
    pub fn find(paths: &K3sPaths, role: BoardRole) -> Option<Self> {
        let unit = unit_of(paths, role);
        let named = K3sService::of(paths, &unit).program.unwrap_or_else(|| "k3s".to_owned());
        // If the unit names an absolute path, `join` discards the directory.
        let mut candidates = SEARCH_PATH.iter().map(|dir| k3s_location(dir).join(&named));
        let program = candidates.find(|path| path.is_file())?;
        let directories = paths.units.iter().map(PathBuf::as_path);
        let mut directories = [Path::new(EARLY_UNITS)].into_iter().chain(directories);
        let target = directories.find_map(|dir| fs::read_link(dir.join(&unit)).ok());
        let is_masked = target.is_some_and(|target| target == Path::new("/dev/null"));
        let is_foreign = unit != of_k3s(role) || has_own_file(paths, &unit);
        Some(Self { unit, program, is_foreign, is_masked })
    }
}

/// Returns the problem and its fix if K3s' unit is ambiguous, or prevents k3s-server from running.
pub fn unit_problem(paths: &K3sPaths, role: BoardRole) -> Option<(String, String)> {
    problem_among(&foreign_units(paths), paths, role)
}

fn problem_among(
    units: &[ForeignUnit],
    paths: &K3sPaths,
    role: BoardRole,
) -> Option<(String, String)> {
    if let Some(ForeignUnit { path, role, .. }) = units.iter().find(|it| it.name == DATASTORE) {
        let unit = of_k3s(*role);
        let new = path.with_file_name(unit).display().to_string();
        let path = path.display();
        return Some((
            format!("{path} runs K3s, and hides the unit of k3s-server, which has the same name"),
            format!(
                "run `systemctl disable --now k3s-server && mv {path} {new} && \
                 systemctl daemon-reload && systemctl enable k3s-server {unit}`"
            ),
        ));
    }

    let chosen = unit_among(units, paths, role);
    // The package's unit would start a second K3s, without the flags of the first.
    let is_passed_over = |unit: &ForeignUnit| unit.role == role && !has_own_file(paths, &chosen);
    let mut others = units.iter().filter(|unit| unit.name != chosen);
    let other = others.find(|unit| is_enabled(paths, unit) || is_passed_over(unit))?;
    Some((
        format!("{} runs K3s, and k3s-server would start {chosen} beside it", other.path.display()),
        "keep one unit of K3s: run `systemctl disable --now` for each other one, and move its file away".to_owned(),
    ))
}

fn is_enabled(paths: &K3sPaths, unit: &ForeignUnit) -> bool {
    let Some(units) = paths.units.first() else { return false };
    matching(&units.join("*.wants")).into_iter().any(|dir| dir.join(&unit.name).is_symlink())
}

/// Writes aliases with the usual unit names to the output directory of a systemd generator.
pub fn write_aliases(paths: &K3sPaths, directory: &Path) -> io::Result<()> {
    for unit in foreign_units(paths) {
        let usual = of_k3s(unit.role);
        if unit.name != usual && unit.name == unit_of(paths, unit.role) {
            std::os::unix::fs::symlink(&unit.path, directory.join(usual))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::effective::tests::Board;

    const SERVER: &str = "[Service]\nExecStart=$D/opt/k3s server --tls-san a\n";
    const AGENT: &str = "[Service]\nExecStart=$D/opt/k3s agent\n";

    fn board(units: &[(&str, &str)]) -> Board {
        let board = Board::new(&[
            ("opt/k3s", ""),
            ("vendor/k3s.service", include_str!("../../../../systemd/k3s.service")),
        ]);
        units.iter().for_each(|(name, text)| board.put(&format!("units/{name}"), text));
        board
    }

    #[test]
    fn unit_of_any_name_is_found_with_its_program_and_gets_the_usual_name() {
        for (name, text, role) in [
            ("k3s-garden.service", SERVER, BoardRole::Server),
            ("kubernetes.service", SERVER, BoardRole::Server),
            ("k3s-node.service", AGENT, BoardRole::Worker),
            ("k3s.service", AGENT, BoardRole::Worker),
        ] {
            let board = board(&[
                (name, text),
                ("backup.service", "[Service]\nExecStart=/bin/k3s etcd-snapshot save\n"),
            ]);
            let found = K3sInstallation::find(&board.paths(), role).unwrap();
            assert_eq!((&*found.unit, found.program), (name, board.path("opt/k3s")));
            assert_eq!(unit_problem(&board.paths(), role), None, "{name}");

            write_aliases(&board.paths(), &board.path("opt")).unwrap();
            let alias = fs::read_link(board.path("opt").join(of_k3s(role))).unwrap();
            assert_eq!(alias, board.path("units").join(name));
        }
    }

    #[test]
    fn second_k3s_unit_and_unit_with_our_name_are_reported() {
        let why = |board: &Board| {
            unit_problem(&board.paths(), BoardRole::Server).map(|(why, _)| board.shown(&why))
        };
        let two = board(&[("k3s-a.service", SERVER), ("k3s-b.service", SERVER)]);
        assert!(why(&two).unwrap().starts_with("$D/units/k3s-a.service runs K3s"));
        let ours = board(&[("k3s-server.service", SERVER)]);
        assert!(why(&ours).unwrap().contains("hides the unit of k3s-server"));

        for text in [SERVER, AGENT] {
            let left_over = board(&[("k3s.service", SERVER), ("k3s-old.service", text)]);
            assert_eq!(why(&left_over), None, "it is not enabled");
            left_over.put("units/multi-user.target.wants/other", "");
            let link = left_over.path("units/multi-user.target.wants/k3s-old.service");
            std::os::unix::fs::symlink("../k3s-old.service", link).unwrap();
            assert!(why(&left_over).unwrap().contains("k3s-old.service"));
        }
    }
}
