//! Converts K3s' kubeconfig, which works only on the board, into one for the operator's PC.

use std::fmt;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_yaml::Value;

use k3s_server_settings::config::Config;

/// The default path of K3s' kubeconfig.
const DEFAULT_PATH: &str = "/etc/rancher/k3s/k3s.yaml";

/// Returns the path at which K3s writes the administrator's kubeconfig.
pub fn path(config: &Config) -> PathBuf {
    let written = config.text("write-kubeconfig");
    PathBuf::from(if written.is_empty() { DEFAULT_PATH } else { written })
}

/// Returns the API server's URL for a PC, with the requested host or else this board's address.
pub fn server(config: &Config, host: Option<&str>) -> Option<String> {
    let found = config.node_external_ips.first().or(config.node_ips.first());
    let host = host.map(str::to_owned).or_else(|| found.map(ToString::to_string))?;
    let host =
        if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
    Some(format!("https://{host}:{}", config.text("https-listen-port")))
}

/// A kubeconfig whose first cluster, context and user are K3s' own.
#[derive(Debug)]
pub struct Kubeconfig(Value);

impl Kubeconfig {
    /// Parses K3s' kubeconfig and replaces its server. Returns `None` if it names no server.
    pub fn with_server(text: &str, server: &str) -> Option<Self> {
        let mut file: Value = serde_yaml::from_str(text).ok()?;
        *file.get_mut("clusters")?.get_mut(0)?.get_mut("cluster")?.get_mut("server")? =
            server.into();
        Some(Self(file))
    }

    /// Adds a cluster and a context with this name, for the same user at another server.
    pub fn add_context(&mut self, name: &str, server: &str) {
        for (list, part, key, value) in
            [("clusters", "cluster", "server", server), ("contexts", "context", "cluster", name)]
        {
            let Some(list) = self.0.get_mut(list).and_then(Value::as_sequence_mut) else {
                continue;
            };
            let is_taken = list.iter().any(|entry| entry["name"] == name);
            let first = list.first().filter(|first| !is_taken && first[part].is_mapping());
            if let Some(mut entry) = first.cloned() {
                entry["name"] = name.into();
                entry[part][key] = value.into();
                list.push(entry);
            }
        }
    }

    /// Returns the time at which the user's certificate expires.
    pub fn certificate_end(&self) -> Option<Timestamp> {
        let pem = STANDARD.decode(self.0["users"][0]["user"]["client-certificate-data"].as_str()?);
        let (_, pem) = x509_parser::pem::parse_x509_pem(&pem.ok()?).ok()?;
        Timestamp::from_second(pem.parse_x509().ok()?.validity().not_after.timestamp()).ok()
    }
}

impl fmt::Display for Kubeconfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&serde_yaml::to_string(&self.0).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_gets_a_context_of_the_same_user_and_the_end_is_known() {
        let mut wanted = rcgen::CertificateParams::default();
        wanted.not_after = rcgen::date_time_ymd(2031, 2, 3);
        let pem = wanted.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
        let text = format!(
            "clusters:\n- cluster:\n    certificate-authority-data: QUJD\n    server: https://127.0.0.1:6443\n  \
             name: default\ncontexts:\n- context:\n    cluster: default\n    user: default\n  name: default\n\
             users:\n- name: default\n  user:\n    client-certificate-data: {}\n",
            STANDARD.encode(pem)
        );

        let mut file = Kubeconfig::with_server(&text, "https://10.0.0.1:6443").unwrap();
        file.add_context("default", "https://10.0.0.3:6443");
        assert_eq!(file.to_string(), text.replace("127.0.0.1", "10.0.0.1"));
        file.add_context("pi-2", "https://10.0.0.2:6443");

        for added in [
            "data: QUJD\n    server: https://10.0.0.2:6443\n  name: pi-2\n",
            "    cluster: pi-2\n    user: default\n  name: pi-2\n",
        ] {
            assert!(file.to_string().contains(added), "{file}");
        }
        assert_eq!(file.certificate_end().unwrap().to_string(), "2031-02-03T00:00:00Z");
        assert!(Kubeconfig::with_server("apiVersion: v1\n", "https://x").is_none());
    }
}
