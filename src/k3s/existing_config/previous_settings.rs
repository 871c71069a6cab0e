//! Removes what K3s has generated from a previous setting, and would otherwise keep using.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::effective::EffectiveConfig;
use crate::service::in_force;
use crate::shared_settings::shared_values::argument_name;
use k3s_server_settings::config::{Config, keys};

/// The kubelet's arguments whose files K3s copies into `kubelet.conf.d`, with the copies' names.
const KUBELET_COPIES: [(&str, &str); 2] =
    [("config", "10-cli-config.conf"), ("config-dir", "20-cli-config-dir")];

/// The components for which K3s writes a kubeconfig, but only when it issues their certificate.
const COMPONENTS: [&str; 6] =
    ["admin", "supervisor", "controller", "scheduler", "api-server", "cloud-controller"];

const DEFAULT_HTTPS_PORT: u32 = 6443;

/// Renames the outdated files, and returns their new paths. K3s must not be running.
pub fn rename_outdated(config: &Config, k3s: &EffectiveConfig) -> io::Result<Vec<PathBuf>> {
    let values = |name: &str| match keys::find(name) {
        Some(key) => in_force::values(key, config.settings(), k3s),
        None => Vec::new(),
    };
    // For K3s, the port 0 means the default.
    let port = |name: &str| values(name).pop()?.parse::<u32>().ok().filter(|port| *port != 0);
    let https_port = port("https-listen-port").unwrap_or(DEFAULT_HTTPS_PORT);
    let api_port = port("apiserver-port").unwrap_or(https_port.saturating_add(1));

    let mut renamed = rename_kubelet_copies(&config.data_dir, &values("kubelet-arg"))?;
    renamed.extend(rename_certificates(&config.data_dir, api_port)?);
    Ok(renamed)
}

/// Moves each copy that no argument asks for out of the directory that the kubelet reads.
fn rename_kubelet_copies(data_dir: &Path, arguments: &[String]) -> io::Result<Vec<PathBuf>> {
    let etc = data_dir.join("agent/etc");
    let mut renamed = Vec::new();

    for (flag, name) in KUBELET_COPIES {
        let copy = etc.join("kubelet.conf.d").join(name);
        let is_wanted = arguments.iter().any(|argument| argument_name(argument) == flag);
        if is_wanted || !copy.exists() {
            continue;
        }

        let previous = etc.join(format!("{name}.previous"));
        if previous.is_dir() {
            fs::remove_dir_all(&previous)?;
        }
        fs::rename(copy, &previous)?;
        renamed.push(previous);
    }
    Ok(renamed)
}

/// Renames the certificate of each kubeconfig with another port, so that K3s writes both again.
fn rename_certificates(data_dir: &Path, api_port: u32) -> io::Result<Vec<PathBuf>> {
    let mut renamed = Vec::new();

    for component in COMPONENTS {
        let path = data_dir.join(format!("server/cred/{component}.kubeconfig"));
        let kubeconfig = fs::read_to_string(path).unwrap_or_default();
        let field = |name| kubeconfig.lines().find_map(|line| line.trim().strip_prefix(name));
        let Some(url) = field("server: ") else { continue };
        let Some(certificate) = field("client-certificate: ").map(Path::new) else { continue };

        let has_other_port = !url.ends_with(&format!(":{api_port}"));
        if has_other_port && certificate.starts_with(data_dir) && certificate.exists() {
            let previous = certificate.with_extension("crt.previous");
            fs::rename(certificate, &previous)?;
            renamed.push(previous);
        }
    }
    Ok(renamed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn copy_stays_only_while_its_argument_does() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["10-cli-config.conf", "20-cli-config-dir/a.conf", "50-own.conf"]
            .map(|name| dir.path().join("agent/etc/kubelet.conf.d").join(name));

        for (argument, stays) in [
            ("--config=/a", [true, false, true]),
            ("config-dir=/a", [false, true, true]),
            ("v=2", [false, false, true]),
        ] {
            files.iter().for_each(|file| write(file, ""));
            rename_kubelet_copies(dir.path(), &[argument.to_owned()]).unwrap();
            assert_eq!(files.each_ref().map(|file| file.exists()), stays, "{argument}");
        }
    }

    #[test]
    fn only_another_port_renews_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = dir.path().join("server/tls/client-admin.crt");
        let kubeconfig = format!(
            "  server: https://127.0.0.1:6444\n  client-certificate: {}",
            certificate.display()
        );
        write(&certificate, "");
        write(&dir.path().join("server/cred/admin.kubeconfig"), &kubeconfig);

        for (port, stays) in [(6444, true), (7444, false), (7444, false)] {
            rename_certificates(dir.path(), port).unwrap();
            assert_eq!(certificate.exists(), stays);
        }
    }
}
