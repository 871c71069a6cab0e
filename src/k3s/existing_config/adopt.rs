//! Takes over the configuration of a K3s that its owner has pointed at this datastore, and gives it
//! back.
//!
//! # Invariants
//!
//! - Nothing is deleted that an owner has written: K3s' files get another name, and [`release`]
//!   gives them their own back.
//! - A critical flag in which K3s' files differ from the cluster is not overruled by taking over:
//!   the owner decides first.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::differences::{differences, other_file};
use super::effective::{Effective, is_written_here, texts};
use crate::handover::settings::{self, K3sSetting};
use crate::{FILE, K3sPaths, grant};
use k3s_server_settings::config::{Assignment, Config, read_layer};

/// Ends the names of K3s' files while they rest.
const RESTING: &str = ".before-k3s-server";

/// Our drop-in with what only K3s' files had.
const COPIED: &str = "50-from-k3s.yaml";

/// Where K3s' settings go on its release, if its owner has a file of its own.
const RELEASED: &str = "90-datastore.yaml";

/// K3s reads its configuration when it starts.
const NEXT: &str = "now, on this board: systemctl restart k3s\n";

/// Why everything stays as it was.
#[derive(Debug, Error)]
pub enum AdoptK3sError {
    /// A file.
    #[error("{path}: {source}")]
    Io {
        /// Which.
        path: PathBuf,
        /// The kernel's answer.
        source: io::Error,
    },
    /// A file of K3s that cannot be understood.
    #[error("{0}")]
    Unreadable(String),
    /// Both files say something, and not the same.
    #[error(
        "nothing was changed, because the two configurations differ:\n{0}  fix: make them equal, or remove the key from one of them"
    )]
    Differ(String),
    /// K3s would seem to have lost everything.
    #[error(
        "the data of this K3s is not in this datastore, so it would begin an empty cluster; import it first"
    )]
    Elsewhere,
    /// What a command line says counts more than any file.
    #[error(
        "{0} has `--datastore-endpoint`: remove the flag there, then run `systemctl daemon-reload` and this again"
    )]
    Unit(PathBuf),
    /// A file of the owner would be overwritten.
    #[error("nothing was changed, because {0} is in the way")]
    Occupied(PathBuf),
    /// It was done before, or there is nothing to do.
    #[error("{0}")]
    Nothing(&'static str),
}

/// Settings that only K3s' YAML files have and that K3s needs on. Its unit stays as it is.
fn only_theirs(config: &Config, effective: &Effective) -> Vec<K3sSetting> {
    let missing = effective.files.set().filter(|(key, _)| {
        settings::is_owners(key) && !key.critical && config.settings().items(key.name).is_empty()
    });
    missing.map(|(key, items)| K3sSetting::new(key.name, texts(items))).collect()
}

/// Takes K3s' configuration over. `holds`: whether the data of this K3s is in the datastore.
/// Returns what was done, for people.
pub fn adopt(
    config: &Config,
    places: &K3sPaths,
    own_file: &Path,
    holds: bool,
) -> Result<String, AdoptK3sError> {
    if places.is_handed_over() {
        return Err(AdoptK3sError::Nothing("k3s-server configures this K3s already"));
    }
    if !holds {
        return Err(AdoptK3sError::Elsewhere);
    }
    let effective = Effective::read(places);
    if effective.is_argument("datastore-endpoint") {
        return Err(AdoptK3sError::Unit(effective.unit));
    }
    if let Some(unread) = effective.unread.first() {
        return Err(AdoptK3sError::Unreadable(format!(
            "{}: {}",
            unread.path.display(),
            unread.why
        )));
    }
    if let Some((why, fix)) = effective.other_file.as_deref().map(other_file) {
        return Err(AdoptK3sError::Unreadable(format!("{why}\n  fix: {fix}")));
    }
    let differences = differences(config, &effective);
    if !differences.is_empty() {
        let lines = differences.iter().map(|one| format!("  {one}\n")).collect();
        return Err(AdoptK3sError::Differ(lines));
    }
    let mut done = String::new();
    let copied = only_theirs(config, &effective);
    vacant(effective.yaml_files.iter().map(|(path, _)| resting(path)))?;
    vacant((!copied.is_empty()).then(|| dropin(own_file)))?;
    if !copied.is_empty() {
        let path = dropin(own_file);
        let head = format!("From K3s' own files, by `k3s-server k3s adopt`. See also {FILE}.");
        grant::file(config, &path, &settings::file(&[head], &copied)).map_err(error(&path))?;
        let names: Vec<_> = copied.iter().map(|one| one.key.as_str()).collect();
        let _always = writeln!(done, "copied to {}: {}", path.display(), names.join(", "));
    }
    for (path, _) in effective.yaml_files {
        let away = resting(&path);
        fs::rename(&path, &away).map_err(error(&path))?;
        let _always = writeln!(done, "{} is now {}", path.display(), away.display());
    }
    // From here on K3s is this program's, whatever its unit says. The next handover fills the file.
    let file = places.file();
    fs::create_dir_all(places.dropins()).map_err(error(&places.dropins()))?;
    fs::write(&file, "").map_err(error(&file))?;
    done.push_str(NEXT);
    done.push_str("back again: k3s-server k3s release\n");
    Ok(done)
}

/// Undoes [`adopt`].
pub fn release(places: &K3sPaths, own_file: &Path) -> Result<String, AdoptK3sError> {
    let file = places.file();
    if !places.is_handed_over() {
        return Err(AdoptK3sError::Nothing("K3s has its own configuration already"));
    }
    let mut done = String::new();
    let mut back = Vec::new();
    for dir in [places.k3s_file.parent(), Some(&*places.dropins())].into_iter().flatten() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = path.to_string_lossy().into_owned();
            back.extend(name.strip_suffix(RESTING).map(|name| (path, PathBuf::from(name))));
        }
    }
    vacant(back.iter().map(|(_, name)| name.clone()))?;
    if back.is_empty() {
        // Its owner has never named a datastore, so K3s goes on with what it was told here. A file
        // of the owner stays as it is: K3s reads this one after it.
        let main = &places.k3s_file;
        let yours = if main.exists() { places.dropins().join(RELEASED) } else { main.clone() };
        vacant([yours.clone()])?;
        let text = fs::read_to_string(&file).map_err(error(&file))?;
        let settings = text.lines().filter(|line| !line.starts_with('#'));
        let settings: String = settings.map(|line| format!("{line}\n")).collect();
        fs::write(&file, settings).map_err(error(&file))?;
        fs::rename(&file, &yours).map_err(error(&file))?;
        let _always = writeln!(done, "{} is yours to edit now", yours.display());
    }
    for (path, name) in &back {
        fs::rename(path, name).map_err(error(path))?;
        let _always = writeln!(done, "{} is back", name.display());
    }
    let dropins = fs::read_dir(places.dropins()).into_iter().flatten().flatten();
    let written = dropins.map(|entry| entry.path()).filter(|path| is_written_here(path));
    let copied = dropin(own_file);
    let is_spare = has_nothing_of_its_own(&copied, &Effective::read(places));
    if !is_spare {
        let _always = writeln!(done, "{} stays: it was edited", copied.display());
    }
    for path in written.chain(is_spare.then_some(copied)) {
        match fs::remove_file(&path) {
            Err(found) if found.kind() != io::ErrorKind::NotFound => {
                return Err(error(&path)(found));
            }
            Ok(()) | Err(_) => {}
        }
    }
    done.push_str(NEXT);
    Ok(done)
}

fn vacant(paths: impl IntoIterator<Item = PathBuf>) -> Result<(), AdoptK3sError> {
    let taken = paths.into_iter().find(|path| fs::symlink_metadata(path).is_ok());
    taken.map_or(Ok(()), |path| Err(AdoptK3sError::Occupied(path)))
}

/// Whether K3s' own files have every setting of this one.
fn has_nothing_of_its_own(path: &Path, effective: &Effective) -> bool {
    let (layer, problems) = read_layer("", &fs::read(path).unwrap_or_default());
    let is_theirs =
        |one: &Assignment| texts(&one.items) == texts(effective.files.items(one.key.name));
    !problems.has_errors() && layer.assignments.iter().all(is_theirs)
}

fn dropin(own_file: &Path) -> PathBuf {
    let mut dir = own_file.to_owned().into_os_string();
    dir.push(".d");
    PathBuf::from(dir).join(COPIED)
}

fn resting(path: &Path) -> PathBuf {
    let mut name = path.to_owned().into_os_string();
    name.push(RESTING);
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
    use crate::handover::settings::tests::config;
    use std::collections::BTreeMap;

    impl Board {
        fn adopt(&self, ours: &str) -> Result<String, AdoptK3sError> {
            adopt(&config(ours, &[]), &self.places(), &self.path("own/config.yaml"), true)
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
        assert!(!board.path("k3s/config.yaml").exists() && board.places().is_handed_over());
        assert!(board.adopt("").is_err(), "once is enough");

        release(&board.places(), &board.path("own/config.yaml")).unwrap();
        assert_eq!(board.files(), before);
        assert!(release(&board.places(), &board.path("own/config.yaml")).is_err());
    }

    /// An imported K3s has a file of its owner and a datastore from here. A release once put the
    /// one in the place of the other.
    #[test]
    fn a_file_that_its_owner_has_kept_survives_the_release() {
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

            release(&board.places(), &board.path("own/config.yaml")).unwrap();

            let mut expected = BTreeMap::from([(board.path(yours), settings.clone())]);
            expected.extend(before.map(|own| (board.path("k3s/config.yaml"), own.to_owned())));
            assert_eq!(board.files(), expected);
        }
    }

    #[test]
    fn what_the_owner_has_written_since_is_neither_overwritten_nor_deleted() {
        let board = Board::new(&[("k3s/config.yaml", THEIRS)]);
        let release = || release(&board.places(), &board.path("own/config.yaml"));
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
        let refused = adopt(&config("", &[]), &board.places(), &own_file, false).unwrap_err();
        assert!(refused.to_string().contains("import it first"), "{refused}");
        assert_eq!(board.files(), before);
    }

    #[test]
    fn a_k3s_without_files_of_its_own_gets_what_it_was_told_as_its_own() {
        let board = Board::new(&[("k3s/config.yaml.d/99-k3s-server.yaml", THEIRS)]);

        release(&board.places(), &board.path("own/config.yaml")).unwrap();

        assert_eq!(fs::read_to_string(board.path("k3s/config.yaml")).unwrap(), THEIRS);
        assert!(!board.places().is_handed_over());
    }
}
