//! Keeps the copies that replace a configuration file which has lost its settings, and detects such
//! a loss on a board that has no copy. Releases before 0.8.0 made none.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::unistd::User;

use crate::storage::grant;
use crate::worker;
use k3s_server_base::env::{host, kept_file, small_file};
use k3s_server_base::state_dir;
use k3s_server_cluster::identity;
use k3s_server_settings::config::last_settings::{self, FileContent, NO_SETTINGS, copy_path};
use k3s_server_settings::config::{self, Config, LoadedConfig, Problem, ValueOrigin, keys};

/// The copy of the file that was last adopted from the boot partition, beside the main file.
pub const ADOPTED_COPY: &str = ".adopted.yaml";

/// Returns the main file if it is the service's. The board's records say nothing about any other.
fn file_of_service(loaded: &LoadedConfig) -> Option<&'static Path> {
    let main = Path::new(keys::DEFAULT_FILE);
    let carried = config::carried_file(&loaded.request)?;
    if carried.starts_with(main.with_added_extension("d")) { Some(main) } else { None }
}

fn content_of(path: &Path) -> Option<FileContent> {
    fs::read(path).ok().map(|bytes| FileContent::of(&bytes))
}

/// Copies the files with which the daemon is about to start. Writes only the copies that differ.
pub fn keep_copies(loaded: &LoadedConfig) -> io::Result<()> {
    let Some(main) = file_of_service(loaded) else { return Ok(()) };
    let config = &loaded.config;

    let mut copies = vec![copy_path(main)];
    for path in config.files().iter().map(Path::new) {
        let bytes = last_settings::read(path)?;
        let text = config::decode_text(&bytes).map_err(|_| io::ErrorKind::InvalidData)?;
        write_copy(path, &text)?;
        copies.push(copy_path(path));
    }
    if !main.exists() {
        write_copy(main, "")?;
    }

    // The copy of a deleted drop-in must not return with a new, empty file of that name.
    for entry in fs::read_dir(main.with_file_name(last_settings::DIRECTORY))? {
        let path = entry?.path();
        if !copies.contains(&path) {
            small_file::withdraw(&path)?;
        }
    }
    Ok(())
}

/// Gives the copy of a file, if it has one, the text that a command writes to that file. An old
/// token or a removed key can then not return.
pub fn update_copy(path: &Path, text: &str) -> io::Result<()> {
    if copy_path(path).exists() { write_copy(path, text) } else { Ok(()) }
}

fn write_copy(path: &Path, text: &str) -> io::Result<()> {
    let has_settings = FileContent::of(text.as_bytes()) == FileContent::Settings;
    let text = if has_settings { text.to_owned() } else { format!("{NO_SETTINGS}\n") };

    let copy = copy_path(path);
    if fs::read(&copy).is_ok_and(|stored| stored == text.as_bytes()) {
        return Ok(());
    }
    let account = User::from_name(grant::SERVICE_ACCOUNT)?;
    grant::replace(&copy, &text, account.map(|user| user.gid.as_raw()), last_settings::COPY_MODE)
}

/// The evidence that a board has had settings which it now lacks.
#[derive(Debug, PartialEq, Eq)]
enum Evidence {
    /// This file has an earlier version of the settings.
    EarlierFile(PathBuf),
    /// The board is registered as a worker.
    Worker,
    /// Root has stored the digests of these keys.
    Digests(Vec<String>),
}

/// Returns the error for a board that has lost its settings, and has no copy to run with.
pub fn refusal(loaded: &LoadedConfig) -> Option<Problem> {
    let main = file_of_service(loaded)?;
    let baseline = state_dir::turn_file(state_dir::SETTINGS_BASELINE);
    let file = main.display();

    let mut repair = "write the file again".to_owned();
    let expected = match find_evidence(loaded, main, &baseline)? {
        Evidence::EarlierFile(earlier) => {
            let earlier = earlier.display();
            repair = format!("run `sudo install -m 640 -g k3s-server {earlier} {file}`");
            format!("settings like those in {earlier}")
        }
        Evidence::Worker => {
            repair += ", as `k3s-server config new-board --worker` prints it on a server";
            "the settings of a worker".to_owned()
        }
        Evidence::Digests(keys) => format!("values for {}", keys.join(", ")),
    };

    let what = format!("{file} has no settings, although this board has had some");
    Some(Problem::error(ValueOrigin::Default, what).expected(expected).fix(format!(
        "{repair}, or save your settings as k3s-server.yaml on the boot partition; if the board \
         should have none, write the line `{NO_SETTINGS}` into the file. Then reboot"
    )))
}

fn find_evidence(loaded: &LoadedConfig, main: &Path, baseline: &Path) -> Option<Evidence> {
    let config = &loaded.config;
    let copy = copy_path(main);
    let is_intended =
        [content_of(main), content_of(&copy)].contains(&Some(FileContent::DeclaredEmpty));
    if is_intended || has_settings(main) {
        return None;
    }

    // Root lets the daemon start because of the copy, so the daemon must not go on without it.
    let has_dropins = has_settings_of_operator(loaded);
    if !has_dropins
        && fs::read(&copy).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    {
        return Some(Evidence::EarlierFile(copy));
    }

    // The operator may have changed to drop-ins long after the boot file was adopted.
    let adopted = if has_dropins { None } else { Some(main.with_file_name(ADOPTED_COPY)) };
    for earlier in std::iter::once(copy).chain(adopted) {
        let Ok(bytes) = fs::read(&earlier) else { continue };
        let (layer, _) = config::read_unnamed_layer(&bytes);
        if layer.assignments.iter().any(|assignment| lacks(config, assignment.key.name)) {
            return Some(Evidence::EarlierFile(earlier));
        }
    }

    let was_worker = config.db_dir.join(worker::MEMBERSHIP_FILE).exists()
        && !config.db_dir.join(identity::FILE).exists();
    if was_worker && !worker::is_worker(config) {
        return Some(Evidence::Worker);
    }

    // The digests do not say which file had a key, and a drop-in may have lost it on purpose.
    if config.files().len() > 1 || content_of(main) != Some(FileContent::Empty) {
        return None;
    }
    let digests: BTreeMap<String, String> =
        kept_file::read(&*host::env().disk, baseline, kept_file::json).hint()?;
    let lacking: Vec<_> = digests.into_keys().filter(|key| lacks(config, key)).collect();
    if lacking.is_empty() { None } else { Some(Evidence::Digests(lacking)) }
}

/// Returns whether a file has settings, apart from those that were carried over from K3s.
fn has_settings_of_operator(loaded: &LoadedConfig) -> bool {
    let carried = config::carried_file(&loaded.request).unwrap_or_default();
    let mut files = loaded.config.files().iter().map(Path::new).filter(|path| *path != carried);
    files.any(has_settings)
}

fn has_settings(path: &Path) -> bool {
    last_settings::read(path).is_ok_and(|bytes| FileContent::of(&bytes) == FileContent::Settings)
}

fn lacks(config: &Config, key: &str) -> bool {
    match key {
        // The token may have moved into a credential.
        "token" => config.token.is_none(),
        _ => keys::find(key).is_some() && config.settings().items(key).is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::effective::tests::Board;
    use k3s_server_settings::config::{ConfigPaths, ConfigSources, EnvVariables, HostFacts};

    const MAIN: &str = "own/config.yaml";
    const COPY: &str = "own/.last-settings/config.yaml";
    const DROPIN: &str = "own/config.yaml.d/a.yaml";
    const DROPIN_COPY: &str = "own/.last-settings/drop-in-a.yaml";
    const SETTINGS: &str = "etcd-snapshot-retention: 30\n";

    fn load(board: &Board) -> LoadedConfig {
        let db_dir = board.path("db").display().to_string();
        let sources = ConfigSources {
            command_line: Vec::new(),
            environment: EnvVariables::from([("STATE_DIRECTORY".to_owned(), db_dir)]),
            host: HostFacts { name: Some("pi-1".to_owned()), ..HostFacts::default() },
            paths: ConfigPaths { default_file: board.path(MAIN), ..ConfigPaths::default() },
        };
        config::load(&sources).unwrap()
    }

    #[test]
    fn only_a_file_that_has_lost_its_settings_yields_its_copy() {
        for (file, copy, is_replaced) in [
            ((MAIN, ""), (COPY, SETTINGS), true),
            ((MAIN, "\u{feff} \r\n"), (COPY, SETTINGS), true),
            ((MAIN, "\0\0\0\0"), (COPY, SETTINGS), true),
            ((MAIN, "debug: true\n\0\0\0\0\0\0\0\0"), (COPY, SETTINGS), true),
            ((MAIN, "---\n# The settings of"), (COPY, SETTINGS), true),
            ((MAIN, "# no settings\r\n# debug: true\r\n"), (COPY, SETTINGS), false),
            ((MAIN, "# a comment\rdebug: true\r"), (COPY, SETTINGS), false),
            ((MAIN, ""), (COPY, NO_SETTINGS), false),
            ((MAIN, ""), (COPY, "\0\0\0\0"), false),
            ((DROPIN, ""), (DROPIN_COPY, SETTINGS), true),
            ((DROPIN, "# debug: true\n"), (DROPIN_COPY, SETTINGS), false),
        ] {
            let board = Board::new(&[file, copy]);
            let loaded = load(&board);

            let has_retention = loaded.config.text("etcd-snapshot-retention") == "30";
            assert_eq!(has_retention, is_replaced, "{file:?}, {copy:?}");
            assert_eq!(!config::lost_files(&loaded.request).is_empty(), is_replaced);
        }
    }

    #[test]
    fn file_that_the_card_cannot_read_yields_its_copy() {
        let board = Board::new(&[(COPY, SETTINGS)]);
        // Reading the start of this file fails with EIO.
        std::os::unix::fs::symlink("/proc/self/mem", board.path(MAIN)).unwrap();
        let loaded = load(&board);

        assert_eq!(loaded.config.text("etcd-snapshot-retention"), "30");
        assert!(!config::lost_files(&loaded.request).is_empty());
    }

    #[test]
    fn board_without_a_copy_is_refused_only_if_it_has_had_settings() {
        let empty = (MAIN, "");
        let adopted = ("own/.adopted.yaml", SETTINGS);
        let worker = ("db/worker.json", "{}");
        let digests = ("baseline", r#"{"etcd-snapshot-retention":"624b60"}"#);
        let carried = ("own/config.yaml.d/00-from-k3s.yaml", "node-name: a\n");

        for (files, is_refused) in [
            (vec![empty], false),
            (vec![empty, ("db/node.json", "{}"), ("baseline", "{}")], false),
            (vec![empty, adopted], true),
            (vec![empty, worker, carried], true),
            (vec![empty, worker, (COPY, "")], true),
            (vec![empty, digests], true),
            (vec![carried, (COPY, SETTINGS)], true),
            (vec![(DROPIN, "debug: true\n"), (COPY, SETTINGS)], true),
            (vec![empty, worker, (DROPIN, "debug: true\n")], true),
            (vec![(DROPIN, SETTINGS), (COPY, SETTINGS)], false),
            (vec![empty, digests, carried], false),
            (vec![empty, adopted, (DROPIN, "debug: true\n")], false),
            (vec![empty, adopted, (COPY, SETTINGS)], false),
            (vec![empty, adopted, (COPY, NO_SETTINGS)], false),
            (vec![(MAIN, NO_SETTINGS), adopted, worker, digests], false),
        ] {
            let board = Board::new(&files);
            let found = find_evidence(&load(&board), &board.path(MAIN), &board.path("baseline"));
            assert_eq!(found.is_some(), is_refused, "{files:?}: {found:?}");
        }
    }
}
