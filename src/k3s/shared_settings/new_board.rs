//! Generates the configuration file with which a new board, or a new SD card, joins this cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::shared::InheritedSettings;
use crate::generated_config::settings::{self, K3sSetting};
use crate::generated_config::vxlan::{ENVIRONMENT_FILE, VxlanVariables};
use crate::worker::token_kind::WITH_AGENT_TOKEN;
use k3s_server_cluster::token;
use k3s_server_settings::config::{Config, input_files, is_used_by_worker, keys};
use k3s_server_settings::critical_flags::{ClusterFlags, FlagValue, line};

/// The settings of the generated file.
pub struct NewBoard<'a> {
    /// The `node-name`. Without one, the board uses its host name.
    pub name: Option<&'a str>,
    /// The setting with which the board finds the cluster: `cluster-servers` or `server`.
    pub contact: K3sSetting,
    /// The cluster's token.
    pub token: &'a str,
    /// The cluster's critical flags, or `None` for a worker, whose K3s gets them from a server.
    pub flags: Option<&'a ClusterFlags>,
    /// The other settings of this server.
    pub shared: InheritedSettings,
    /// The keys that are left out, because they describe one board.
    pub local_keys: Vec<&'static str>,
    /// See [`implicit_files`].
    pub implicit_files: Vec<PathBuf>,
}

/// Returns this server's files that K3s reads although no setting names them: the registries and,
/// for another server, the operator's manifests.
pub fn implicit_files(config: &Config, is_for_worker: bool) -> Vec<PathBuf> {
    let mut files = vec![PathBuf::from(config.text("private-registry"))];
    files.retain(|path| path.is_file());

    if !is_for_worker {
        let manifests =
            fs::read_dir(config.data_dir.join("server/manifests")).into_iter().flatten().flatten();
        files.extend(manifests.map(|entry| entry.path()).filter(|path| !is_packaged(path)));
    }

    files
}

fn is_packaged(manifest: &Path) -> bool {
    let name = manifest.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
    name == "rolebindings" || keys::COMPONENTS.contains(&name)
}

/// Formats the inherited settings. Those of this server's own K3s are comments, because applying
/// the file would give them to every board.
fn inherited_lines(inherited: &InheritedSettings) -> String {
    let mut common = inherited.common.clone();
    for setting in &mut common {
        if inherited.extending_keys.contains(&setting.key.as_str()) {
            setting.key.push('+');
        }
    }
    let mut text = settings::file(&[], &common);

    if !inherited.of_own_k3s.is_empty() {
        text += "# K3s' own configuration on this server also has these values. Add those that \
                 the new board needs.\n";
    }
    for line in settings::file(&[], &inherited.of_own_k3s).lines() {
        text += &format!("# {line}\n");
    }
    text
}

impl NewBoard<'_> {
    /// Returns the comment that says what the file is, and what its token allows.
    fn head(&self) -> Vec<String> {
        let mut lines = vec![
            "/etc/k3s/config.yaml, or k3s-server.yaml on the boot partition of a new card."
                .to_owned(),
        ];
        if token::is_for_agents(self.token) {
            lines.push(format!("This worker {WITH_AGENT_TOKEN}."));
            lines.push(
                "With `--server-token` they include it, but its card gives full access.".to_owned(),
            );
        } else {
            lines.push("The token gives full access to the cluster.".to_owned());
            if self.flags.is_none() {
                lines.push("An `agent-token` would not, but rollouts and volume backups skip such a worker.".to_owned());
            }
        }
        lines
    }

    fn input_files(&self) -> BTreeSet<PathBuf> {
        let named = self
            .shared
            .common
            .iter()
            .filter_map(|it| Some(input_files::named_by(keys::find(&it.key)?, &it.values)));
        named.flatten().map(|file| file.path).chain(self.implicit_files.iter().cloned()).collect()
    }

    /// Returns the text of the file.
    pub fn file(mut self) -> String {
        let one = |key: &str, text: &str| K3sSetting::new(key, vec![text.to_owned()]);
        let head = self.head();
        let mut first = vec![self.contact.clone(), one("token", self.token)];
        first.extend(self.name.map(|name| one("node-name", name)));
        let mut text = settings::file(&head, &first);
        if let Some(flags) = self.flags {
            for (flag, side) in flags.sides() {
                if FlagValue::default_of(flag).as_ref() != Some(side.value()) {
                    text += &format!("{}\n", line(flag, side.value()));
                }
            }
            for variable in self.shared.vxlan.assignments_against(&VxlanVariables::default()) {
                text +=
                    &format!("# A server also needs the line {variable} in {ENVIRONMENT_FILE}.\n");
            }
        } else {
            text += "agent: true\n";
            for settings in [&mut self.shared.common, &mut self.shared.of_own_k3s] {
                settings.retain(|it| keys::find(&it.key).is_none_or(is_used_by_worker));
            }
        }
        text += &inherited_lines(&self.shared);
        for file in self.input_files() {
            text += &format!("# The new board also needs the file {file:?}.\n");
        }
        if !self.local_keys.is_empty() {
            text +=
                &format!("# Left out, as settings of one board: {}\n", self.local_keys.join(", "));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::K3sPaths;
    use crate::generated_config::settings::tests::config;
    use crate::service::effective::EffectiveConfig;
    use crate::shared_settings::shared;

    #[test]
    fn value_in_k3s_own_file_is_a_comment_unless_all_servers_have_or_need_it() {
        let directory = tempfile::tempdir().unwrap();
        let k3s_file = directory.path().join("config.yaml");
        let own = "default-runtime: nvidia\nkubelet-arg: [max-pods=200]\nsnapshotter: native\n\
                   kube-apiserver-arg: [v=1]\nagent-token: for-the-workers\n";
        fs::write(&k3s_file, own).unwrap();
        let paths = K3sPaths { k3s_file, units: Vec::new(), ..K3sPaths::default() };
        let ours = config("kubelet-arg+: [v=2]\nsnapshotter: stargz\n", &[]);
        let agreed_keys = ["kube-apiserver-arg".to_owned()];

        let inherited = shared::settings(&ours, &EffectiveConfig::read(&paths), &agreed_keys);

        expect![[r#"
            agent-token: "for-the-workers"
            kube-apiserver-arg: ["v=1"]
            snapshotter: "stargz"
            kubelet-arg+: ["v=2"]
            # K3s' own configuration on this server also has these values. Add those that the new board needs.
            # default-runtime: "nvidia"
            # kubelet-arg: ["max-pods=200"]
        "#]]
        .assert_eq(&inherited_lines(&inherited));
    }
}
