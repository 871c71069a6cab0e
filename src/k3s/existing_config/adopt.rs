//! Takes over the configuration of a K3s that the operator has pointed at this datastore by hand,
//! and undoes that takeover.
//!
//! # Invariants
//!
//! - No file that the operator has written is deleted. K3s' files are renamed, and [`release`]
//!   restores their names.
//! - If K3s' files differ from the cluster in a critical flag, nothing is changed until the
//!   operator has resolved the difference.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::differences::{differences, other_file};
use super::effective::{EffectiveConfig, is_written_here, texts};
use crate::generated_config::settings::{self, K3sSetting};
use crate::storage::grant;
use crate::{FILE, K3sPaths};
use k3s_server_settings::config::{Assignment, Config, read_unnamed_layer};

/// The suffix of K3s' files while k3s-server configures K3s.
const RENAMED_SUFFIX: &str = ".before-k3s-server";

/// Our drop-in for the settings that only K3s' files had.
const COPIED: &str = "50-from-k3s.yaml";

/// The drop-in that receives K3s' settings on release, if the operator has a main file.
const RELEASED: &str = "90-datastore.yaml";

/// The next step for the operator. K3s reads its configuration only when it starts.
const NEXT: &str = "now, on this board: systemctl restart k3s\n";

/// The reason why nothing was changed.
#[derive(Debug, Error)]
pub enum AdoptK3sError {
    /// A file cannot be read, written or renamed.
    #[error("{path}: {source}")]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file of K3s cannot be parsed.
    #[error("{0}")]
    Unreadable(String),
    /// The two configurations give a setting different values.
    #[error(
        "nothing was changed, because the two configurations differ:\n{0}  fix: make them equal, or remove the key from one of them"
    )]
    Differ(String),
    /// The datastore does not hold the data of this K3s.
    #[error(
        "the data of this K3s is not in this datastore, so it would begin an empty cluster; import it first"
    )]
    Elsewhere,
    /// K3s' command line names the datastore, and no file can override that.
    #[error(
        "{0} has `--datastore-endpoint`: remove the flag there, then run `systemctl daemon-reload` and this again"
    )]
    Unit(PathBuf),
    /// A file of the operator would be overwritten.
    #[error("nothing was changed, because {0} is in the way")]
    Occupied(PathBuf),
    /// K3s is already in the requested state.
    #[error("{0}")]
    Nothing(&'static str),
}

/// Returns the settings that only K3s' YAML files have and that K3s still needs. The unit is not
/// changed, so its flags are not copied.
fn settings_only_in_k3s(config: &Config, effective: &EffectiveConfig) -> Vec<K3sSetting> {
    let missing = effective.files.set().filter(|(key, _)| {
        settings::is_passed_on(key) && !key.critical && config.settings().items(key.name).is_empty()
    });
    missing.map(|(key, items)| K3sSetting::new(key.name, texts(items))).collect()
}

/// Takes over K3s' configuration, and returns a description of the changes. `holds` states whether
/// the datastore holds the data of this K3s.
pub fn adopt(
    config: &Config,
    paths: &K3sPaths,
    own_file: &Path,
    holds: bool,
) -> Result<String, AdoptK3sError> {
    if paths.is_handed_over() {
        return Err(AdoptK3sError::Nothing("k3s-server configures this K3s already"));
    }
    if !holds {
        return Err(AdoptK3sError::Elsewhere);
    }

    let effective = EffectiveConfig::read(paths);
    check_adoptable(config, &effective)?;
    ensure_absent(effective.yaml_files.iter().map(|(path, _)| renamed(path)))?;

    let mut report = String::new();
    let copied = settings_only_in_k3s(config, &effective);
    if !copied.is_empty() {
        let path = dropin(own_file);
        ensure_absent([path.clone()])?;

        let head = format!("From K3s' own files, by `k3s-server k3s adopt`. See also {FILE}.");
        grant::file(config, &path, &settings::file(&[head], &copied)).map_err(error(&path))?;
        let names: Vec<_> = copied.iter().map(|setting| setting.key.as_str()).collect();
        report += &format!("copied to {}: {}\n", path.display(), names.join(", "));
    }

    for (path, _) in effective.yaml_files {
        let moved = renamed(&path);
        fs::rename(&path, &moved).map_err(error(&path))?;
        report += &format!("{} is now {}\n", path.display(), moved.display());
    }

    // This file marks K3s as handed over, regardless of its unit. The next handover fills it.
    let file = paths.file();
    fs::create_dir_all(paths.dropins()).map_err(error(&paths.dropins()))?;
    fs::write(&file, "").map_err(error(&file))?;

    report.push_str(NEXT);
    report.push_str("back again: k3s-server k3s release\n");
    Ok(report)
}

/// Fails unless K3s' configuration is fully known, can be overridden, and agrees with ours.
fn check_adoptable(config: &Config, effective: &EffectiveConfig) -> Result<(), AdoptK3sError> {
    if effective.is_argument("datastore-endpoint") {
        return Err(AdoptK3sError::Unit(effective.unit.clone()));
    }
    if let Some(unread) = effective.unread.first() {
        let message = format!("{}: {}", unread.path.display(), unread.why);
        return Err(AdoptK3sError::Unreadable(message));
    }
    if let Some((why, fix)) = effective.other_file.as_deref().map(other_file) {
        return Err(AdoptK3sError::Unreadable(format!("{why}\n  fix: {fix}")));
    }

    let differences = differences(config, effective);
    if !differences.is_empty() {
        let lines = differences.iter().map(|difference| format!("  {difference}\n")).collect();
        return Err(AdoptK3sError::Differ(lines));
    }
    Ok(())
}

/// Undoes [`adopt`].
pub fn release(paths: &K3sPaths, own_file: &Path) -> Result<String, AdoptK3sError> {
    if !paths.is_handed_over() {
        return Err(AdoptK3sError::Nothing("K3s has its own configuration already"));
    }

    let originals = paths_before_adoption(paths);
    ensure_absent(originals.iter().cloned())?;

    let mut report = String::new();
    if originals.is_empty() {
        // The operator never configured a datastore, so K3s keeps the settings from the handover.
        let path = release_handover_file(paths)?;
        report += &format!("{} is yours to edit now\n", path.display());
    }
    for original in &originals {
        let path = renamed(original);
        fs::rename(&path, original).map_err(error(&path))?;
        report += &format!("{} is back\n", original.display());
    }

    let mut obsolete = files_in(&paths.dropins());
    obsolete.retain(|path| is_written_here(path));
    let copied = dropin(own_file);
    if is_redundant(&copied, &EffectiveConfig::read(paths)) {
        obsolete.push(copied);
    } else {
        report += &format!("{} stays: it was edited\n", copied.display());
    }

    for path in obsolete {
        if let Err(source) = fs::remove_file(&path)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(AdoptK3sError::Io { path, source });
        }
    }

    report.push_str(NEXT);
    Ok(report)
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Returns the original paths of the files that [`adopt`] has renamed.
fn paths_before_adoption(paths: &K3sPaths) -> Vec<PathBuf> {
    let mut files = paths.k3s_file.parent().map(files_in).unwrap_or_default();
    files.extend(files_in(&paths.dropins()));

    files
        .iter()
        .filter_map(|path| path.to_string_lossy().strip_suffix(RENAMED_SUFFIX).map(PathBuf::from))
        .collect()
}

/// Turns the handover's drop-in into a file of the operator, and returns its new path.
fn release_handover_file(paths: &K3sPaths) -> Result<PathBuf, AdoptK3sError> {
    // An existing main file stays unchanged, because K3s reads the drop-in after it.
    let main = &paths.k3s_file;
    let target = if main.exists() { paths.dropins().join(RELEASED) } else { main.clone() };
    ensure_absent([target.clone()])?;

    let file = paths.file();
    let text = fs::read_to_string(&file).map_err(error(&file))?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let without_comments: String = lines.map(|line| format!("{line}\n")).collect();

    fs::write(&file, without_comments).map_err(error(&file))?;
    fs::rename(&file, &target).map_err(error(&file))?;
    Ok(target)
}

fn ensure_absent(paths: impl IntoIterator<Item = PathBuf>) -> Result<(), AdoptK3sError> {
    let taken = paths.into_iter().find(|path| fs::symlink_metadata(path).is_ok());
    taken.map_or(Ok(()), |path| Err(AdoptK3sError::Occupied(path)))
}

/// Returns whether K3s' own files have every setting of the file at `path`.
fn is_redundant(path: &Path, effective: &EffectiveConfig) -> bool {
    let (layer, problems) = read_unnamed_layer(&fs::read(path).unwrap_or_default());
    let is_theirs =
        |one: &Assignment| texts(&one.items) == texts(effective.files.items(one.key.name));
    !problems.has_errors() && layer.assignments.iter().all(is_theirs)
}

fn dropin(own_file: &Path) -> PathBuf {
    let mut dir = own_file.to_owned().into_os_string();
    dir.push(".d");
    PathBuf::from(dir).join(COPIED)
}

fn renamed(path: &Path) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(RENAMED_SUFFIX);
    PathBuf::from(name)
}

fn error(path: &Path) -> impl FnOnce(io::Error) -> AdoptK3sError {
    let path = path.to_owned();
    move |source| AdoptK3sError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use super::super::effective::tests::Board;
    use super::*;
    use crate::generated_config::settings::tests::config;
    use std::collections::BTreeMap;

    impl Board {
        fn adopt(&self, ours: &str) -> Result<String, AdoptK3sError> {
            adopt(&config(ours, &[]), &self.paths(), &self.path("own/config.yaml"), true)
        }
    }

    const THEIRS: &str = "token: another-long-random-text\ndatastore-endpoint: https://127.0.0.1:2379\n\
                          kubelet-arg: [max-pods=50]\nnode-name: pi-1\ntls-san: [k3s.home]\n";

    #[test]
    fn a_k3s_is_taken_over_with_its_settings_and_can_be_taken_back() {
        let board = Board::new(&[
            ("own/config.yaml", ""),
            ("k3s/config.yaml", THEIRS),
            ("k3s/config.yaml.d/1.yaml", "kubelet-arg+: [v=2]\n"),
        ]);
        let before = board.files();

        board.adopt("node-name: pi-1\n").unwrap();

        let copied = fs::read_to_string(board.path("own/config.yaml.d/50-from-k3s.yaml")).unwrap();
        let expected = "tls-san: [\"k3s.home\"]\nkubelet-arg: [\"max-pods=50\", \"v=2\"]\n";
        assert!(copied.ends_with(&format!("\n{expected}")), "{copied}");
        assert!(!copied.contains("random"), "K3s keeps its token itself");
        assert!(!board.path("k3s/config.yaml").exists() && board.paths().is_handed_over());
        assert!(board.adopt("").is_err(), "once is enough");

        release(&board.paths(), &board.path("own/config.yaml")).unwrap();
        assert_eq!(board.files(), before);
        assert!(release(&board.paths(), &board.path("own/config.yaml")).is_err());
    }

    /// An imported K3s has both a file from the operator and a datastore from the handover.
    #[test]
    fn release_keeps_the_operators_main_file() {
        let own = "kubelet-arg: [max-pods=50]\n";
        let ours = "# Written by k3s-server\ndatastore-endpoint: \"https://127.0.0.1:2379\"\n";
        let settings = ours.lines().last().unwrap().to_owned() + "\n";
        for (before, yours) in
            [(Some(own), "k3s/config.yaml.d/90-datastore.yaml"), (None, "k3s/config.yaml")]
        {
            let board = Board::new(&[("k3s/config.yaml.d/99-k3s-server.yaml", ours)]);
            if let Some(own) = before {
                fs::write(board.path("k3s/config.yaml"), own).unwrap();
            }

            release(&board.paths(), &board.path("own/config.yaml")).unwrap();

            let mut expected = BTreeMap::from([(board.path(yours), settings.clone())]);
            expected.extend(before.map(|own| (board.path("k3s/config.yaml"), own.to_owned())));
            assert_eq!(board.files(), expected);
        }
    }

    #[test]
    fn later_edits_are_neither_overwritten_nor_deleted() {
        let board = Board::new(&[("k3s/config.yaml", THEIRS)]);
        let release = || release(&board.paths(), &board.path("own/config.yaml"));
        board.adopt("").unwrap();
        board.put("k3s/config.yaml", "node-name: new\n");
        board.put("own/config.yaml.d/50-from-k3s.yaml", "kubelet-arg: edited=1\n");
        let before = board.files();

        assert!(matches!(release(), Err(AdoptK3sError::Occupied(_))));
        assert_eq!(board.files(), before);

        fs::remove_file(board.path("k3s/config.yaml")).unwrap();
        assert!(release().unwrap().contains("50-from-k3s.yaml stays"));
        assert!(matches!(board.adopt(""), Err(AdoptK3sError::Occupied(_))));
    }

    #[test]
    fn differing_configurations_are_named_and_nothing_is_changed() {
        let theirs = "disable: traefik\nnode-label: [a=b]\nflannel-iface: eth0\n";
        let board = Board::new(&[("own/config.yaml", ""), ("k3s/config.yaml", theirs)]);
        let before = board.files();

        let refused = board.adopt("flannel-iface: eth1\n").unwrap_err().to_string();

        assert!(
            refused.contains("disable is not set for k3s-server and traefik in K3s' own files"),
            "{refused}"
        );
        assert!(refused.contains("flannel-iface is eth1 for k3s-server and eth0"), "{refused}");
        assert_eq!(board.files(), before);
        assert!(board.adopt("flannel-iface: eth0\ndisable: [traefik]\n").is_ok());
    }

    #[test]
    fn what_would_lose_data_or_change_nothing_is_refused() {
        let unit = "[Service]\nExecStart=/usr/local/bin/k3s server --datastore-endpoint=https://127.0.0.1:2379\n";
        let board = Board::new(&[("k3s/config.yaml", THEIRS), ("units/k3s.service", unit)]);
        let before = board.files();

        let refused = board.adopt("").unwrap_err().to_string();
        assert!(refused.contains("units/k3s.service has `--datastore-endpoint`"), "{refused}");
        let own_file = board.path("own/config.yaml");
        let refused = adopt(&config("", &[]), &board.paths(), &own_file, false).unwrap_err();
        assert!(refused.to_string().contains("import it first"), "{refused}");
        assert_eq!(board.files(), before);
    }

    #[test]
    fn release_turns_the_handover_file_into_the_main_file() {
        let board = Board::new(&[("k3s/config.yaml.d/99-k3s-server.yaml", THEIRS)]);

        release(&board.paths(), &board.path("own/config.yaml")).unwrap();

        assert_eq!(fs::read_to_string(board.path("k3s/config.yaml")).unwrap(), THEIRS);
        assert!(!board.paths().is_handed_over());
    }
}
