//! K3s' configuration: the `key: value` lines of the main file, then those of the drop-ins.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use crate::{Result, read_or_empty};

pub const DIRECTORY: &str = "/etc/rancher/k3s";

pub const SERVER_KEYS: &[&str] = &[
    "cluster-cidr",
    "cluster-dns",
    "cluster-domain",
    "data-dir",
    "datastore-cafile",
    "datastore-certfile",
    "datastore-endpoint",
    "datastore-keyfile",
    "disable",
    "flannel-backend",
    "kube-apiserver-arg",
    "kube-cloud-controller-manager-arg",
    "kube-controller-manager-arg",
    "kube-scheduler-arg",
    "kubelet-arg",
    "node-label",
    "node-name",
    "service-cidr",
    "tls-san",
    "token",
    "token-file",
];
pub const AGENT_KEYS: &[&str] = &[
    "kubelet-arg",
    "node-ip",
    "node-label",
    "node-name",
    "resolv-conf",
    "server",
    "token",
    "token-file",
    "with-node-id",
];

/// The last value of each key, without quotes.
pub struct Config(BTreeMap<String, String>);

impl Config {
    pub fn read() -> Result<Self> {
        let entries = fs::read_dir(format!("{DIRECTORY}/config.yaml.d")).into_iter().flatten();
        let mut drop_ins = Vec::new();
        for entry in entries {
            drop_ins.push(entry?.path().display().to_string());
        }
        drop_ins.retain(|path| path.ends_with(".yaml"));
        drop_ins.sort();
        let files = [format!("{DIRECTORY}/config.yaml")].into_iter().chain(drop_ins);
        Ok(Self::parse(&files.map(|path| read_or_empty(&path) + "\n").collect::<String>()))
    }

    pub fn parse(text: &str) -> Self {
        let is_key = |key: &str| {
            !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
        };
        let pairs = text.lines().filter_map(|line| line.split_once(": "));
        let pairs = pairs.filter(|(key, _)| is_key(key));
        Self(pairs.map(|(key, value)| (key.to_owned(), value.replace('"', ""))).collect())
    }

    /// Returns the value of a key, or an empty string if no file sets the key.
    pub fn value(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    /// Returns the path of a file in the `server` directory of K3s' data directory.
    pub fn server_file(&self, name: &str) -> String {
        let data_dir = Some(self.value("data-dir")).filter(|directory| !directory.is_empty());
        format!("{}/server/{name}", data_dir.unwrap_or("/var/lib/rancher/k3s"))
    }

    pub fn unknown_keys(&self, known: &[&str]) -> impl Iterator<Item = &String> {
        self.0.keys().filter(|key| !known.contains(&key.as_str()))
    }

    /// Returns the token. Like K3s, waits for a token file that is missing or empty.
    pub async fn token(&self) -> String {
        let file = self.value("token-file");
        if file.is_empty() {
            return self.value("token").to_owned();
        }
        loop {
            let token = read_or_empty(file);
            if !token.is_empty() {
                return token.trim_end().to_owned();
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
