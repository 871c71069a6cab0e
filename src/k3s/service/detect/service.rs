//! Determines the arguments and variables with which systemd starts K3s, from its unit, the unit's
//! drop-ins and their environment files.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::unit_syntax as syntax;
use crate::{K3sPaths, VARIABLES_FILE};
use k3s_server_settings::config::EnvVariables;

/// A file that cannot be read or parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The cause.
    pub why: String,
}

/// The command and the environment of K3s' unit.
#[derive(Default)]
pub(crate) struct K3sService {
    /// The file that has the effective `ExecStart=`.
    pub(crate) file: PathBuf,
    /// K3s' binary, as the command line names it.
    pub(super) program: Option<String>,
    /// The arguments of the binary. This is `None` if there is no unit, or it runs another program.
    pub(crate) arguments: Option<Vec<String>>,
    /// The variables, each with the file that sets it.
    pub(crate) variables: BTreeMap<String, (String, PathBuf)>,
    pub(crate) unread: Vec<UnreadableFile>,
}

impl K3sService {
    /// Returns whether the unit runs K3s as a worker, or `None` if it does not visibly run K3s.
    pub(super) fn is_worker(&self) -> Option<bool> {
        let mut words = self.arguments.iter().flatten();
        words.find(|word| is_command(word)).map(|word| word == "agent")
    }

    pub(crate) fn environment(&self) -> EnvVariables {
        self.variables.iter().map(|(name, (value, _))| (name.clone(), value.clone())).collect()
    }

    pub(crate) fn of(paths: &K3sPaths, unit: &str) -> Self {
        let host = nix::unistd::gethostname().unwrap_or_default();
        let filled = |text: &str| syntax::with_specifiers(text, unit, &host.to_string_lossy());
        let mut service = Self::default();
        let mut command = String::new();
        let mut environment_files = Vec::new();

        let files = unit_files(paths, unit);
        if files.is_empty() {
            // These are the files that the unit from K3s' installer will read once it exists.
            let beside = paths.units.iter().take(1).map(|dir| dir.join(format!("{unit}.env")));
            environment_files.extend([paths.variables.clone()].into_iter().chain(beside));
        }
        for path in files {
            for (name, value) in syntax::service_section(&service.text(&path)) {
                match (name.as_str(), value.is_empty()) {
                    ("ExecStart", _) => (command, service.file) = (filled(&value), path.clone()),
                    ("EnvironmentFile", true) => environment_files.clear(),
                    ("EnvironmentFile", false) => environment_files
                        .extend(matching(Path::new(filled(&value).trim_start_matches('-')))),
                    ("Environment", true) => service.variables.clear(),
                    ("Environment", false) => {
                        let words = syntax::words(&filled(&value)).unwrap_or_default();
                        for (name, value) in words.iter().filter_map(|word| word.split_once('=')) {
                            service.variables.insert(name.into(), (value.into(), path.clone()));
                        }
                    }
                    _ => {}
                }
            }
        }
        // Environment files override `Environment=`, regardless of the order. The handover's own
        // file is skipped.
        environment_files.retain(|path| !path.ends_with(VARIABLES_FILE));
        for path in environment_files {
            for (name, value) in syntax::environment_file(&service.text(&path)) {
                service.variables.insert(name, (value, path.clone()));
            }
        }
        match arguments(&command, &service.environment()) {
            Ok(found) => (service.program, service.arguments) = found.unzip(),
            Err(why) => {
                service.unread.push(UnreadableFile { path: service.file.clone(), why: why.into() })
            }
        }
        service
    }

    fn text(&mut self, path: &Path) -> String {
        let bytes = read(path, &mut self.unread);
        String::from_utf8_lossy_owned(bytes.unwrap_or_default())
    }
}

/// Reads a file. A missing file is not an error.
pub(crate) fn read(path: &Path, unread: &mut Vec<UnreadableFile>) -> Option<Vec<u8>> {
    let note = |error: io::Error| {
        if error.kind() != ErrorKind::NotFound {
            unread.push(UnreadableFile { path: path.to_owned(), why: error.to_string() });
        }
    };
    fs::read(path).map_err(note).ok()
}

/// Returns each path in a `ReadWritePaths=` of a unit, after the file that names it.
pub(crate) fn writable_paths(paths: &K3sPaths, unit: &str) -> Vec<(PathBuf, PathBuf)> {
    let mut found = Vec::new();
    for file in unit_files(paths, unit) {
        let settings = syntax::service_section(&fs::read_to_string(&file).unwrap_or_default());
        let values = settings.iter().filter(|(name, _)| name == "ReadWritePaths");
        let words = values.filter_map(|(_, value)| syntax::words(value)).flatten();
        found.extend(words.map(|word| (file.clone(), word.trim_start_matches(['-', '+']).into())));
    }
    found
}

/// Returns the unit file, followed by its drop-ins in name order. Of two drop-ins with the same
/// name, the one in the earlier directory applies.
fn unit_files(paths: &K3sPaths, unit: &str) -> Vec<PathBuf> {
    let main = paths.units.iter().map(|dir| dir.join(unit)).find(|path| path.exists());
    let mut dropins = BTreeMap::new();
    for dir in &paths.units {
        for path in matching(&dir.join(format!("{unit}.d/*.conf"))) {
            dropins.entry(path.file_name().map(ToOwned::to_owned)).or_insert(path);
        }
    }
    main.into_iter().chain(dropins.into_values()).collect()
}

/// Returns the sorted files that match a path, whose last component may contain one `*`.
pub(super) fn matching(pattern: &Path) -> Vec<PathBuf> {
    let name = pattern.file_name().unwrap_or_default().to_string_lossy();
    let (Some((start, end)), Some(dir)) = (name.split_once('*'), pattern.parent()) else {
        return vec![pattern.to_owned()];
    };
    let fits = |entry: &fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        !name.starts_with('.') && name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.filter(fits).map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Extracts K3s' binary and its arguments from an `ExecStart=`, even if it runs K3s through `env`
/// or `sh -c`.
fn arguments(
    command: &str,
    variables: &EnvVariables,
) -> Result<Option<(String, Vec<String>)>, &'static str> {
    const UNCLOSED: &str = "a quote in `ExecStart=` is not closed";
    let program = command.trim_start_matches(['-', '@', ':', '+', '!']);
    let is_literal = command[..command.len() - program.len()].contains(':');
    let mut words = syntax::words(program).ok_or(UNCLOSED)?;
    if !is_literal {
        words = syntax::with_variables(&words, variables);
    }
    let name = |word: &str| word.rsplit('/').next().unwrap_or_default().to_owned();
    if let [shell, .., option, script] = &words[..]
        && matches!(&*name(shell), "sh" | "bash" | "dash")
        && option.ends_with('c')
    {
        if script.contains("$(") || script.contains('`') {
            return Err("a shell computes arguments in `ExecStart=`");
        }
        words = syntax::with_variables(&syntax::words(script).ok_or(UNCLOSED)?, variables);
    }
    let is_k3s = |word: &String| {
        let name = name(word);
        name.starts_with("k3s") && !name.starts_with("k3s-server") && !word.contains('=')
    };
    let found =
        words.iter().position(is_k3s).map(|at| (words[at].clone(), words.split_off(at + 1)));
    Ok(found.filter(|(_, rest)| rest.iter().any(|word| is_command(word))))
}

/// Returns whether a word is one of the subcommands that select K3s' role.
pub(crate) fn is_command(word: &str) -> bool {
    matches!(word, "server" | "agent")
}
