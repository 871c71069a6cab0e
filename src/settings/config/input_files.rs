//! Finds the files that settings name as input. K3s passes most of these paths on unchecked, so a
//! missing file shows only when a component exits, or when no new pod starts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use super::key::{ConfigKey, KeyInput};
use super::kinds;

/// The endings of the flags with which Kubernetes' components name a file.
const FILE_FLAG_ENDINGS: [&str; 6] =
    ["file", "config", "-conf", "-certificate", "-certificate-authority", "-key"];

/// The flags with such an ending whose file the component creates.
const OUTPUT_FLAGS: [&str; 3] = ["lock-file", "log-file", "log_file"];

const DIRECTORY_FLAGS: [&str; 2] = ["config-dir", "image-credential-provider-bin-dir"];

/// The flag that accepts a file as well as a directory.
const FILE_OR_DIRECTORY_FLAG: &str = "image-credential-provider-config";

/// Parts of the paths that K3s creates when it starts, and that a new board therefore lacks.
const CREATED_BY_K3S: [&str; 4] =
    ["/server/tls/", "/server/cred/", "/k3s/agent/", "/rancher/k3s/k3s.yaml"];

/// A path that must exist on each board that has the setting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputFile {
    pub key: String,
    pub path: PathBuf,
    pub may_be_directory: bool,
}

impl InputFile {
    /// Returns whether this host lacks the file. A path that this user cannot inspect is not
    /// missing.
    pub fn is_missing(&self) -> bool {
        match fs::metadata(&self.path) {
            Ok(found) => found.is_dir() && !self.may_be_directory,
            Err(error) => {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
            }
        }
    }
}

impl fmt::Display for InputFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the file {:?}, which {} names", self.path, self.key)
    }
}

/// Returns the input files in a key's values. K3s works without the file at a default path.
pub fn named_by(key: &ConfigKey, values: &[String]) -> Vec<InputFile> {
    let mut files = paths_in(key, values);
    // K3s expands no `~`. Other relative paths depend on the component's working directory.
    files.retain(|file| file.path.is_absolute() || file.path.starts_with("~"));
    files
}

/// Returns whether a value names an input file by a relative path, which cannot be checked.
pub(super) fn is_relative(key: &ConfigKey, value: &str) -> bool {
    paths_in(key, &[value.to_owned()]).iter().any(|file| file.path.is_relative())
}

fn paths_in(key: &ConfigKey, values: &[String]) -> Vec<InputFile> {
    let file = |path: &str, may_be_directory| InputFile {
        key: key.name.to_owned(),
        path: path.into(),
        may_be_directory,
    };

    let mut files = Vec::new();
    match key.input {
        None => {}
        // This key's text may also be a certificate, or several paths.
        Some(KeyInput::File) if key.name == "etcd-s3-endpoint-ca" => {
            let paths = values.iter().filter(|value| value.starts_with('/'));
            files.extend(paths.flat_map(|it| it.split_whitespace()).map(|path| file(path, false)));
        }
        Some(input @ (KeyInput::File | KeyInput::Directory)) => {
            let paths = values.iter().filter(|path| !path.is_empty() && *path != key.default);
            files.extend(paths.map(|path| file(path, input == KeyInput::Directory)));
        }
        Some(KeyInput::InArguments) => {
            for (flag, path) in possible_paths(values) {
                if DIRECTORY_FLAGS.contains(&flag) || flag == FILE_OR_DIRECTORY_FLAG {
                    files.push(file(path, true));
                } else if names_input_file(flag) {
                    files.push(file(path, false));
                }
            }
        }
    }

    files.retain(|file| !is_created_by_k3s(file));
    files
}

/// Returns the flags whose last value may be a path.
fn possible_paths(arguments: &[String]) -> BTreeMap<&str, &str> {
    let mut values = BTreeMap::new();
    for argument in arguments {
        if let Ok((flag, Some(value))) = kinds::argument(argument) {
            // In K3s, `flag+=` and `flag-=` extend its own value of the flag.
            values.insert(flag.trim_end_matches(['+', '-']), value);
        }
    }

    values.retain(|_, value| {
        // A value such as `api/all=true` is no path.
        let may_be_relative = value.contains(['/', '.']) && !value.contains('=');
        (value.starts_with('/') || may_be_relative) && !value.contains(',')
    });
    values
}

fn names_input_file(flag: &str) -> bool {
    FILE_FLAG_ENDINGS.iter().any(|end| flag.ends_with(end)) && !OUTPUT_FLAGS.contains(&flag)
}

fn is_created_by_k3s(file: &InputFile) -> bool {
    let path = file.path.to_string_lossy();
    CREATED_BY_K3S.iter().any(|part| path.contains(part))
}

#[cfg(test)]
mod tests {
    use super::super::keys::find;
    use super::*;

    fn files(key: &str, values: &str) -> Vec<InputFile> {
        let values: Vec<_> = values.split(' ').map(str::to_owned).collect();
        named_by(find(key).unwrap(), &values)
    }

    #[test]
    fn only_inputs_that_the_operator_provides_are_named() {
        for (key, values, expected) in [
            ("resolv-conf", "/a", &["/a"][..]),
            ("resolv-conf", "", &[]),
            ("log", "/a", &[]),
            ("private-registry", "/etc/rancher/k3s/registries.yaml", &[]),
            ("etcd-s3-endpoint-ca", "LS0tLS1CRUdJTg==", &[]),
            ("kube-apiserver-arg", "audit-policy-file=/a audit-log-path=/b", &["/a"]),
            ("kube-apiserver-arg", "--oidc-ca-file=/a runtime-config=api/all=true", &["/a"]),
            ("kube-apiserver-arg", "client-ca-file=/ssd/server/tls/client-ca.crt", &[]),
            ("kubelet-arg", "config=/a config=/b root-dir=/c lock-file=/d", &["/b"]),
        ] {
            let paths: Vec<_> =
                files(key, values).iter().map(|it| it.path.display().to_string()).collect();
            assert_eq!(paths, expected, "{key}: {values}");
        }
    }

    #[test]
    fn directory_does_not_count_as_a_file() {
        for (argument, is_missing) in [
            ("resolv-conf=/dev/null", false),
            ("resolv-conf=/dev/null/a", true),
            ("resolv-conf=/dev", true),
            ("config-dir=/dev", false),
        ] {
            assert_eq!(files("kubelet-arg", argument)[0].is_missing(), is_missing, "{argument}");
        }
    }
}
