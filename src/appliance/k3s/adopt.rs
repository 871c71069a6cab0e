//! Takes over the configuration of a K3s that its owner has pointed at this datastore, and gives it
//! back.
//!
//! # Invariants
//!
//! - Nothing is deleted that an owner has written: K3s' files get another name, and [`release`]
//!   gives them their own back.
//! - A critical flag in which K3s' files differ from the cluster is not overruled by taking over:
//!   the owner decides first.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use thiserror::Error;

use super::config_owner::{self, owners_files};
use super::settings::{self, Setting};
use super::{FILE, Places};
use k3s_server_settings::config::{self, Config, Key};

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
pub enum AdoptError {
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
    Unreadable(config::Problems),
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
    /// It was done before, or there is nothing to do.
    #[error("{0}")]
    Nothing(&'static str),
}

/// One key that both sides set, with the two texts. Secrets do not get here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// K3s' name.
    pub key: &'static str,
    /// Here.
    pub ours: String,
    /// In K3s' files.
    pub theirs: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { key, ours, theirs } = self;
        let word =
            |text: &str| if text.is_empty() { "not set".to_owned() } else { text.to_owned() };
        write!(f, "{key} is {} for k3s-server and {} in K3s' own files", word(ours), word(theirs))
    }
}

/// What K3s' own YAML files set, old values replaced by later ones as K3s does it.
pub fn owners_settings(
    places: &Places,
) -> Result<BTreeMap<&'static str, (&'static Key, Vec<String>)>, config::Problems> {
    let mut settings = BTreeMap::<_, (&'static Key, Vec<String>)>::new();
    for path in yaml_files(places) {
        let Ok(bytes) = fs::read(&path) else { continue };
        let (layer, _) = config::parse_text(&path.display().to_string(), &bytes)?;
        for one in layer.assignments {
            let (_, values) = settings.entry(one.key.name).or_insert((one.key, Vec::new()));
            if !one.append {
                values.clear();
            }
            values.extend(one.items.into_iter().map(|item| item.text));
        }
    }
    Ok(settings)
}

/// K3s' main file, then its drop-ins, ours left out.
fn yaml_files(places: &Places) -> Vec<PathBuf> {
    let is_ours =
        |path: &PathBuf| *path == places.k3s_file || path.parent() == Some(&*places.dropins());
    let ends = |path: &PathBuf| path.extension().is_some_and(|end| end == "yaml" || end == "yml");
    let files = owners_files(places).into_iter();
    let mut files: Vec<_> = files.filter(is_ours).filter(ends).collect();
    files.sort_by_key(|path| (*path != places.k3s_file, path.clone()));
    files
}

/// Keys that both configurations set differently, and critical ones that only K3s' files set. What
/// is filled in for K3s in any case (token, datastore) is left out.
pub fn differences(
    config: &Config,
    theirs: &BTreeMap<&'static str, (&'static Key, Vec<String>)>,
) -> Vec<Difference> {
    let mut found = Vec::new();
    for (name, (key, values)) in theirs {
        let ours = config.texts(name).join(",");
        let is_set = !config.settings().items(name).is_empty();
        let theirs = values.join(",");
        let is_k3s = settings::is_owners(key);
        if is_k3s && !key.is_secret() && (is_set || key.critical) && !same(&ours, &theirs) {
            found.push(Difference { key: name, ours, theirs });
        }
    }
    found
}

/// Settings of the whole cluster that K3s on this board has had otherwise than this configuration
/// says: why its data cannot go on so, and the lines to write.
pub fn objection(config: &Config, places: &Places) -> Option<(String, String)> {
    // A file that cannot be understood is K3s' to complain about.
    let theirs = owners_settings(places).unwrap_or_default();
    let is_critical =
        |found: &Difference| theirs.get(found.key).is_some_and(|(key, _)| key.critical);
    let found: Vec<_> = differences(config, &theirs).into_iter().filter(is_critical).collect();
    if found.is_empty() {
        return None;
    }
    let why: Vec<String> = found.iter().map(ToString::to_string).collect();
    let line = |one: &Difference| match one.theirs.contains(',') {
        true => format!("`{}: [{}]`", one.key, one.theirs),
        false => format!("`{}: {}`", one.key, one.theirs),
    };
    let lines: Vec<String> = found.iter().map(line).collect();
    Some((
        format!("the cluster of this K3s has other settings: {}", why.join("; ")),
        format!("write {} into /etc/k3s/config.yaml, then start again", lines.join(" and ")),
    ))
}

/// Whether two lists hold the same words, in any order.
fn same(one: &str, other: &str) -> bool {
    let words = |text: &str| {
        let mut words: Vec<_> = text.split(',').map(|word| word.trim().to_owned()).collect();
        words.sort();
        words
    };
    words(one) == words(other)
}

/// Settings that only K3s' files have and that K3s needs on.
fn only_theirs(
    config: &Config,
    theirs: &BTreeMap<&'static str, (&'static Key, Vec<String>)>,
) -> Vec<Setting> {
    let missing = theirs.iter().filter(|(name, (key, _))| {
        let is_k3s = settings::is_owners(key) && !key.critical;
        (is_k3s || **name == "data-dir") && config.settings().items(name).is_empty()
    });
    missing.map(|(name, (_, values))| Setting::new(name, values.clone())).collect()
}

/// See [`AdoptError`] for what keeps it from happening. `holds`: whether the data of this K3s is in
/// the datastore. Returns what was done, for people.
pub fn adopt(
    config: &Config,
    places: &Places,
    own_file: &Path,
    holds: bool,
) -> Result<String, AdoptError> {
    if places.is_handed_over() {
        return Err(AdoptError::Nothing("k3s-server configures this K3s already"));
    }
    if !holds {
        return Err(AdoptError::Elsewhere);
    }
    if let Some(unit) = config_owner::unit_with_datastore(places) {
        return Err(AdoptError::Unit(unit));
    }
    let theirs = owners_settings(places).map_err(AdoptError::Unreadable)?;
    let differences = differences(config, &theirs);
    if !differences.is_empty() {
        let lines = differences.iter().map(|one| format!("  {one}\n")).collect();
        return Err(AdoptError::Differ(lines));
    }
    let mut done = String::new();
    let copied = only_theirs(config, &theirs);
    if !copied.is_empty() {
        let path = dropin(own_file);
        copy(&path, own_file, &copied)?;
        let names: Vec<_> = copied.iter().map(|one| one.key.as_str()).collect();
        let _always = writeln!(done, "copied to {}: {}", path.display(), names.join(", "));
    }
    for path in yaml_files(places) {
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
pub fn release(places: &Places, own_file: &Path) -> Result<String, AdoptError> {
    let file = places.file();
    if !places.is_handed_over() {
        return Err(AdoptError::Nothing("K3s has its own configuration already"));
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
    if back.is_empty() {
        // Its owner has never named a datastore, so K3s goes on with what it was told here. A file
        // of the owner stays as it is: K3s reads this one after it.
        let main = &places.k3s_file;
        let yours = if main.exists() { places.dropins().join(RELEASED) } else { main.clone() };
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
    for path in [file, dropin(own_file)] {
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

/// The daemon must be able to read it, and others not: it may hold secrets.
fn copy(path: &Path, own_file: &Path, settings: &[Setting]) -> Result<(), AdoptError> {
    let head = format!("From K3s' own files, by `k3s-server k3s adopt`. See also {FILE}.");
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(dir).map_err(error(dir))?;
    fs::write(path, settings::file(&[head], settings)).map_err(error(path))?;
    let like = fs::metadata(own_file).or_else(|_| fs::metadata(dir)).map_err(error(own_file))?;
    chown(path, Some(like.uid()), Some(like.gid())).map_err(error(path))?;
    fs::set_permissions(path, PermissionsExt::from_mode(0o640)).map_err(error(path))
}

fn error(path: &Path) -> impl FnOnce(io::Error) -> AdoptError {
    let path = path.to_owned();
    move |source| AdoptError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use super::super::settings::tests::config;
    use super::*;

    #[test]
    fn data_of_k3s_goes_on_with_its_own_networks_only() {
        let board = Board::new(&[(
            "k3s/config.yaml",
            "cluster-cidr: 10.50.0.0/16\ndisable: [traefik, servicelb]\nnode-name: a\n",
        )]);
        let objection = |ours| objection(&config(ours, &[]), &board.places());
        let (why, fix) = objection("cluster-init: true\n").unwrap();
        assert!(
            why.contains("cluster-cidr is 10.42.0.0/16 for k3s-server and 10.50.0.0/16"),
            "{why}"
        );
        assert!(fix.contains("`cluster-cidr: 10.50.0.0/16`"), "{fix}");
        assert!(fix.contains("`disable: [traefik,servicelb]`"), "{fix}");
        let same = "cluster-cidr: 10.50.0.0/16\ndisable: [servicelb, traefik]\n";
        assert_eq!(objection(same), None);
    }

    struct Board(tempfile::TempDir);

    impl Board {
        fn new(files: &[(&str, &str)]) -> Self {
            let board = Self(tempfile::tempdir().unwrap());
            for (name, text) in files {
                let path = board.path(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            board
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn places(&self) -> Places {
            Places {
                k3s_file: self.path("k3s/config.yaml"),
                units: self.path("units"),
                variables: self.path("variables"),
            }
        }

        fn adopt(&self, ours: &str) -> Result<String, AdoptError> {
            adopt(&config(ours, &[]), &self.places(), &self.path("own/config.yaml"), true)
        }

        /// All files with their texts.
        fn files(&self) -> BTreeMap<PathBuf, String> {
            let mut found = BTreeMap::new();
            let mut dirs = vec![self.0.path().to_owned()];
            while let Some(dir) = dirs.pop() {
                for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
                    if path.is_dir() {
                        dirs.push(path);
                    } else {
                        found.insert(path.clone(), fs::read_to_string(path).unwrap());
                    }
                }
            }
            found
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
        let expected = "kubelet-arg: [\"max-pods=50\", \"v=2\"]\ntls-san: [\"k3s.home\"]\n";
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
        let unit =
            "ExecStart=/usr/local/bin/k3s server --datastore-endpoint=https://127.0.0.1:2379\n";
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
