//! Selects and reads the configuration files: the main file, then its drop-ins in byte order.
//!
//! The rules are those of K3s: `K3S_CONFIG_FILE` overrides `--config`, an empty `--config=` means
//! no file, drop-ins are the `.yaml` and `.yml` files in `<file>.d/`, and the main file may be
//! missing if there are drop-ins. Three rules are added: an explicitly named file must exist,
//! [`CARRIED`] is read first, and a file that has lost its settings keeps its [`last_settings`].

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::keys::find;
use super::last_settings;
use super::merge::{CommandLineArgument, EnvVariables};
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind, Problems};
use super::yaml::FILE_BYTES_MAX;
use k3s_server_base::env::account;

/// The environment variable that names the configuration file.
const VARIABLE: &str = "K3S_CONFIG_FILE";

/// The drop-in with the settings that the first start carried over from K3s. It is read before the
/// main file, so that the operator can override those settings there.
const CARRIED: &str = "00-from-k3s.yaml";

/// The default locations of the configuration files.
#[derive(Clone, Debug)]
pub struct ConfigPaths {
    /// The file of k3s-server, used if neither the command line nor the environment names one.
    pub default_file: PathBuf,
    /// The file of K3s, which is not read here but may be mentioned in messages.
    pub upstream_file: PathBuf,
}

/// The contents of one configuration file.
#[derive(Clone)]
pub struct SourceFile {
    /// The file's path, for messages.
    pub name: String,
    /// The file's contents, truncated to one byte more than the size limit.
    pub bytes: Vec<u8>,
    /// The file's permission bits.
    pub mode: u32,
}

impl fmt::Debug for SourceFile {
    /// Omits the contents, which may include secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Source({}, {} bytes)", self.name, self.bytes.len())
    }
}

/// The main file to read, and the setting that selected it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Choice {
    Nothing,
    Default(PathBuf),
    Named(PathBuf, ValueOrigin),
}

/// Reads the chosen file and its drop-ins.
pub fn read(
    command_line: &[CommandLineArgument],
    environment: &EnvVariables,
    paths: &ConfigPaths,
) -> (Vec<SourceFile>, Problems) {
    let mut problems = Problems::default();
    let choice = choose(command_line, environment, paths, &mut problems);
    let (path, named_by) = match choice {
        Choice::Nothing => return (Vec::new(), problems),
        Choice::Default(path) => (path, None),
        Choice::Named(path, origin) => (path, Some(origin)),
    };
    if let Some(origin) = &named_by
        && ["http://", "https://"].iter().any(|scheme| path.to_string_lossy().starts_with(scheme))
    {
        problems.push(
            Problem::error(origin.clone(), "config cannot be a URL")
                .fix("copy the file to this server and give its path"),
        );
        return (Vec::new(), problems);
    }
    let mut sources = Vec::new();
    let main_is_missing = !collect(&path, &mut sources, &mut problems);
    let mut directory = path.clone().into_os_string();
    directory.push(".d");
    for dropin in list(Path::new(&directory), &mut problems) {
        collect(&dropin, &mut sources, &mut problems);
    }
    if main_is_missing && sources.is_empty() && !problems.has_errors() {
        problems.append(missing(&path, named_by, paths));
    }
    sources.sort_by_key(|source| !Path::new(&source.name).ends_with(CARRIED));
    (sources, problems)
}

/// Returns the path of the [`CARRIED`] drop-in, or `None` if no files are read.
pub fn carried(
    command_line: &[CommandLineArgument],
    environment: &EnvVariables,
    paths: &ConfigPaths,
) -> Option<PathBuf> {
    match choose(command_line, environment, paths, &mut Problems::default()) {
        Choice::Nothing => None,
        Choice::Default(path) | Choice::Named(path, _) => {
            Some(path.with_added_extension("d").join(CARRIED))
        }
    }
}

fn choose(
    command_line: &[CommandLineArgument],
    environment: &EnvVariables,
    paths: &ConfigPaths,
    problems: &mut Problems,
) -> Choice {
    let is_config =
        |given: &&CommandLineArgument| find("config").is_some_and(|key| key.name == given.key.name);
    let argument = command_line
        .iter()
        .rfind(is_config)
        .and_then(|given| given.items.last())
        .map(|item| item.text.as_str());
    let variable = environment.get(VARIABLE).map(String::as_str).filter(|path| !path.is_empty());
    match (variable, argument) {
        (Some(path), argument) => {
            if let Some(other) = argument.filter(|other| *other != path) {
                problems.push(
                    Problem::warning(
                        ProblemKind::Conflict,
                        ValueOrigin::CommandLine,
                        "config is overridden by K3S_CONFIG_FILE, as in K3s",
                    )
                    .found(if other.is_empty() { "no file" } else { other })
                    .expected(path)
                    .fix("unset K3S_CONFIG_FILE or omit --config"),
                );
            }
            Choice::Named(PathBuf::from(path), ValueOrigin::Environment(VARIABLE))
        }
        (None, Some("")) => Choice::Nothing,
        (None, Some(path)) => Choice::Named(PathBuf::from(path), ValueOrigin::CommandLine),
        (None, None) => Choice::Default(paths.default_file.clone()),
    }
}

/// Returns the problem to report if neither the main file nor a drop-in exists.
fn missing(path: &Path, named_by: Option<ValueOrigin>, paths: &ConfigPaths) -> Problems {
    let mut problems = Problems::default();
    if let Some(origin) = named_by {
        problems.push(
            Problem::error(origin, "the configuration file does not exist")
                .found(path.display().to_string())
                .fix("create the file or correct its name"),
        );
    } else if paths.upstream_file.exists() {
        let upstream = paths.upstream_file.display();
        problems.push(
            Problem::warning(
                ProblemKind::Advice,
                ValueOrigin::Default,
                format!("{upstream} is not read: it belongs to K3s"),
            )
            .found(format!("no {}", path.display()))
            .fix(format!(
                "copy the settings that should apply here: cp {upstream} {}",
                path.display()
            )),
        );
    } else {
        let text = format!("no configuration file {}: defaults apply", path.display());
        problems.push(Problem::note(ValueOrigin::Default, text));
    }
    problems
}

/// Reads one file into `sources`. Returns false if it does not exist.
fn collect(path: &Path, sources: &mut Vec<SourceFile>, problems: &mut Problems) -> bool {
    let name = path.display().to_string();
    match read_bounded(path) {
        Ok((mut bytes, mode)) => {
            if let Some(copy) = last_settings::replacement(path, &bytes) {
                problems.push(last_settings::warning(path));
                bytes = copy;
            }
            sources.push(SourceFile { name, bytes, mode });
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => return false,
        Err(error) => {
            if let Some(bytes) = last_settings::replacement_after(path, &error) {
                problems.push(last_settings::warning(path));
                sources.push(SourceFile { name, bytes, mode: last_settings::COPY_MODE });
                return true;
            }

            let fix = if error.kind() == io::ErrorKind::PermissionDenied {
                account::fix_to_read(path)
            } else {
                "make it a readable regular file".to_owned()
            };
            problems.push(
                Problem::error(ValueOrigin::Default, format!("cannot read {name}"))
                    .found(error.to_string())
                    .fix(fix),
            );
        }
    }
    true
}

fn read_bounded(path: &Path) -> io::Result<(Vec<u8>, u32)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        return Err(io::Error::from(io::ErrorKind::IsADirectory));
    }
    let mut bytes = Vec::new();
    let limit = u64::try_from(FILE_BYTES_MAX).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes)?;
    Ok((bytes, metadata.permissions().mode()))
}

/// Returns the drop-in files of a directory, in byte order of their names.
fn list(directory: &Path, problems: &mut Problems) -> Vec<PathBuf> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            problems.push(
                Problem::error(
                    ValueOrigin::Default,
                    format!("cannot read {}", directory.display()),
                )
                .found(error.to_string())
                .fix(if error.kind() == io::ErrorKind::PermissionDenied {
                    account::fix_to_enter(directory)
                } else {
                    "make it a directory, or remove it".to_owned()
                }),
            );
            return Vec::new();
        }
    };
    let mut files: Vec<PathBuf> = entries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| {
            path.extension().is_some_and(|extension| {
                extension.eq_ignore_ascii_case("yaml") || extension.eq_ignore_ascii_case("yml")
            })
        })
        .filter(|path| !path.is_dir())
        .collect();
    files.sort_by(|a, b| a.as_os_str().as_encoded_bytes().cmp(b.as_os_str().as_encoded_bytes()));
    files
}
