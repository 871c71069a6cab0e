//! Makes of K3s' kubeconfig, which is for the board itself, one for the owner's PC.

use std::path::PathBuf;

use k3s_server_settings::config::Config;

/// Where K3s writes it unless told otherwise.
const DEFAULT_PATH: &str = "/etc/rancher/k3s/k3s.yaml";

/// Where K3s writes the administrator's kubeconfig.
pub fn path(config: &Config) -> PathBuf {
    let written = config.text("write-kubeconfig");
    PathBuf::from(if written.is_empty() { DEFAULT_PATH } else { written })
}

/// Where a PC finds the API server: the host that was asked for, else this board's address.
pub fn server(config: &Config, host: Option<&str>) -> Option<String> {
    let found = config.node_external_ips.first().or(config.node_ips.first());
    let host = host.map(str::to_owned).or_else(|| found.map(ToString::to_string))?;
    let host =
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    Some(format!("https://{host}:{}", config.text("https-listen-port")))
}

/// The same text, with another server. `None` if it names none.
pub fn with_server(text: &str, server: &str) -> Option<String> {
    let mut found = false;
    let line = |line: &str| {
        let indent = &line[..line.len() - line.trim_start().len()];
        if line.trim_start().starts_with("server:") {
            found = true;
            format!("{indent}server: {server}\n")
        } else {
            format!("{line}\n")
        }
    };
    let text: String = text.lines().map(line).collect();
    found.then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_server_is_another_one() {
        let text = "apiVersion: v1\nclusters:\n- cluster:\n    certificate-authority-data: QUJD\n    \
                    server: https://127.0.0.1:6443\n  name: default\n";

        let made = with_server(text, "https://10.0.0.1:6443").unwrap();

        assert_eq!(made, text.replace("127.0.0.1", "10.0.0.1"));
        assert_eq!(with_server("apiVersion: v1\n", "https://x"), None);
    }
}
