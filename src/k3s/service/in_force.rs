//! Combines k3s-server's settings with K3s' own, for the checks of what a board needs.

use super::effective::EffectiveConfig;
use k3s_server_settings::config::input_files::{self, InputFile};
use k3s_server_settings::config::keys::KEYS;
use k3s_server_settings::config::{ConfigKey, KeyRole, MergedSettings, kinds};

/// Returns the values of a key that take effect: those of k3s-server's files replace those of K3s'
/// files, unless they are appended, and K3s' command line comes last.
pub fn values(key: &ConfigKey, ours: &MergedSettings, k3s: &EffectiveConfig) -> Vec<String> {
    let sources = if key.role == KeyRole::Ours {
        vec![ours]
    } else if ours.items(key.name).is_empty() {
        vec![&k3s.all]
    } else if ours.is_only_appended(key.name) {
        vec![&k3s.files, ours, &k3s.arguments]
    } else {
        vec![ours, &k3s.arguments]
    };

    let mut texts =
        sources.into_iter().flat_map(|it| it.items(key.name)).map(|item| item.text.clone());
    if key.is_list() { texts.collect() } else { texts.next_back().into_iter().collect() }
}

/// Returns whether the settings make the board a worker.
pub fn is_worker(ours: &MergedSettings) -> bool {
    ours.one("agent").is_some_and(|item| matches!(kinds::boolean(&item.text), Ok(true)))
}

/// Returns the input files that this board needs and lacks.
pub fn missing_files(ours: &MergedSettings, k3s: &EffectiveConfig) -> Vec<InputFile> {
    let used_keys = KEYS.iter().filter(|key| key.worker || !is_worker(ours));
    used_keys
        .flat_map(|key| input_files::named_by(key, &values(key, ours, k3s)))
        .filter(InputFile::is_missing)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_settings::config::{EnvVariables, read_unnamed_layer};

    fn settings(text: &str) -> MergedSettings {
        MergedSettings::merge(&[read_unnamed_layer(text.as_bytes()).0], &[], &EnvVariables::new())
    }

    #[test]
    fn only_a_setting_that_takes_effect_needs_its_file() {
        for (ours, of_k3s, is_missing) in [
            ("resolv-conf: /no/file", "", true),
            ("", "resolv-conf: /no/file", true),
            ("resolv-conf: /dev/null", "resolv-conf: /no/file", false),
            ("kubelet-arg+: v=2", "kubelet-arg: config=/no/file", true),
            ("agent: true\nkube-apiserver-arg: audit-policy-file=/no/file", "", false),
        ] {
            let mut k3s = EffectiveConfig::default();
            k3s.all = settings(of_k3s);
            k3s.files = settings(of_k3s);

            assert_eq!(!missing_files(&settings(ours), &k3s).is_empty(), is_missing, "{ours}");
        }
    }
}
