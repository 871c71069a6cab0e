//! Reads the size of the memory reserve, and the kubelet settings that take precedence over it.

use std::fs;
use std::path::Path;

use crate::service::effective::{EffectiveConfig, texts};
use crate::{BoardRole, K3sPaths};
use k3s_server_settings::config::{MergedSettings, keys, kinds};

/// The default reserves, which hold the code that a board runs all the time.
const SERVER_MIB: u64 = 128;
const WORKER_MIB: u64 = 96;

/// The directory in which K3s collects all configuration files of the kubelet, below `data-dir`.
const KUBELET_FILES: &str = "agent/etc/kubelet.conf.d";

/// The reserve that the operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReserveSetting {
    Bytes(u64),
    TurnedOff,
    LeftToKubelet,
}

impl ReserveSetting {
    /// Reads the setting from our configuration and from K3s'. An invalid value counts as the
    /// default, and the daemon reports it.
    pub fn read(own: &MergedSettings, paths: &K3sPaths) -> Self {
        let text = |key| own.one(key).map(|item| item.text.as_str());
        let is_worker = text("agent").is_some_and(|it| kinds::boolean(it).unwrap_or(false));
        let configured = text("memory-reserve").and_then(|it| it.parse::<u16>().ok());
        let default = if is_worker { WORKER_MIB } else { SERVER_MIB };
        let k3s = EffectiveConfig::of_role(paths, BoardRole::worker_if(is_worker));
        let data_dir = k3s.data_dir().unwrap_or_else(|| keys::DEFAULT_DATA_DIR.into());
        let mut kubelet = [texts(own.items("kubelet-arg")), k3s.values("kubelet-arg")].concat();
        kubelet.extend(files_below(&data_dir.join(KUBELET_FILES)));
        match configured.map_or(default, u64::from) {
            0 => Self::TurnedOff,
            _ if kubelet.iter().any(|text| manages_memory(text)) => Self::LeftToKubelet,
            mib => Self::Bytes(mib << 20),
        }
    }
}

/// Returns the content of the files that the kubelet loads from a directory.
fn files_below(directory: &Path) -> Vec<String> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            texts.extend(files_below(&entry.path()));
        } else if entry.path().extension().is_some_and(|ending| ending == "conf") {
            texts.extend(fs::read_to_string(entry.path()));
        }
    }
    texts
}

/// Returns whether an argument or a file of the kubelet conflicts with a limit of ours.
///
/// The kubelet applies an eviction threshold to the pods' limit too, so a lower limit would make it
/// evict earlier. A reservation needs no check here, because it appears as the operator's limit.
fn manages_memory(text: &str) -> bool {
    text.lines().filter_map(|line| line.split('#').next()).any(|line| {
        let line = line.to_lowercase().replace(['-', '_'], "");
        line.contains("memory.available") || line.contains("enforcenodeallocatable")
    })
}

#[cfg(test)]
mod tests {
    use super::ReserveSetting::{Bytes, LeftToKubelet, TurnedOff};
    use super::*;
    use crate::service::effective::tests::Board;
    use k3s_server_settings::config::parse_text;

    #[test]
    fn kubelet_settings_for_memory_take_precedence_wherever_they_are() {
        let eviction = "kubelet-arg: [eviction-hard=memory.available<100Mi]";
        for (own, of_k3s, of_kubelet, expected) in [
            ("", "", "evictionHard:\n  nodefs.available: 5% # memory.available", Bytes(128 << 20)),
            ("agent: true", "kubelet-arg: [max-pods=50]", "", Bytes(96 << 20)),
            ("memory-reserve: 300", "", "", Bytes(300 << 20)),
            ("memory-reserve: 0", "", "", TurnedOff),
            (eviction, "", "", LeftToKubelet),
            ("", eviction, "", LeftToKubelet),
            ("", "kubelet-arg: [enforce-node-allocatable=none]", "", LeftToKubelet),
            ("", "", "evictionSoft:\n  memory.available: 10%", LeftToKubelet),
        ] {
            let board = Board::new(&[]);
            board.put(&format!("data/{KUBELET_FILES}/20-cli-config-dir/own.conf"), of_kubelet);
            let paths = K3sPaths { k3s_file: board.path("k3s.yaml"), ..board.paths() };
            board.put("k3s.yaml", &format!("data-dir: $D/data\n{of_k3s}"));
            let layer = parse_text("own.yaml", own.as_bytes()).unwrap().0;
            let merged = MergedSettings::merge(&[layer], &[], &Default::default());
            assert_eq!(
                ReserveSetting::read(&merged, &paths),
                expected,
                "{own}{of_k3s}{of_kubelet}"
            );
        }
    }
}
