//! Compares the Kubernetes objects that refer to files on the boards, which a restore does not take
//! back: the node passwords, the claims of volumes, and the servers' release of K3s.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use k3s_server_base::proto::etcdserverpb::DeleteRangeRequest;
use k3s_server_base::proto::mvccpb::KeyValue;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::objects::schema::{NodeObject, PersistentVolumeClaim};
use k3s_server_k3s::objects::{self, Consistency, Object as _};
use k3s_server_k3s::release::K3sVersion;
use k3s_server_settings::config::Config;
use k3s_server_store::command::Command;
use k3s_server_store::mvcc::ReadTxn;

const SECRETS: &str = "/registry/secrets/kube-system/";
const NODE_PASSWORD: &str = ".node-password.k3s";

const READ_TIMEOUT: Duration = Duration::from_secs(5);

const TAKES_RELEASE: &str = "A board that still has the K3s of its first installation downloads \
    the backup's release, unless you have named a version there.";

/// The number of claims that the prompt names.
const CLAIMS_SHOWN: usize = 20;

/// The objects of one datastore.
#[derive(Debug, Default)]
pub(super) struct BoardObjects {
    /// The stored Secrets, by key.
    node_passwords: BTreeMap<String, Bytes>,
    /// The volume of each bound claim, by `NAMESPACE/NAME`.
    claims: BTreeMap<String, String>,
    /// The release of K3s on each server's Node, by name.
    releases: BTreeMap<String, K3sVersion>,
}

impl BoardObjects {
    /// Reads the node passwords of a stopped server. Damaged data is skipped.
    pub(super) fn node_passwords_in(view: &ReadTxn) -> Self {
        let mut found = Self::default();
        drop(objects::each_stored(view, SECRETS, &mut |one| {
            found.apply(&one.key, Some(&one.value))
        }));
        found
    }

    /// Reads the claims and the Nodes of the local server. There are none if it does not serve.
    pub(super) async fn of_server(config: &Config) -> Self {
        let mut found = Self::default();
        let server = ClientTarget::of(config);
        let see = &mut |one: &KeyValue| found.apply(&one.key, Some(&one.value));
        for prefix in [PersistentVolumeClaim::PREFIX, NodeObject::PREFIX] {
            let read = objects::each(&server, prefix, Consistency::Serializable, see);
            if !matches!(tokio::time::timeout(READ_TIMEOUT, read).await, Ok(Ok(_))) {
                break;
            }
        }
        found
    }

    /// Applies a write, or a deletion if `value` is `None`. Other kinds of objects are ignored.
    pub(super) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Ok(key) = str::from_utf8(key) else { return };
        if let Some(claim) = key.strip_prefix(PersistentVolumeClaim::PREFIX) {
            let volume = value.and_then(PersistentVolumeClaim::read).map(|it| it.spec.volume_name);
            match volume.filter(|volume| !volume.is_empty()) {
                Some(volume) => self.claims.insert(claim.to_owned(), volume),
                None => self.claims.remove(claim),
            };
        } else if let Some(name) = key.strip_prefix(NodeObject::PREFIX) {
            let server = value.and_then(NodeObject::read).filter(NodeObject::is_server);
            match server.and_then(|it| it.k3s_version()) {
                Some(release) => self.releases.insert(name.to_owned(), release),
                None => self.releases.remove(name),
            };
        } else if key.starts_with(SECRETS) && key.ends_with(NODE_PASSWORD) {
            match value {
                Some(value) => {
                    self.node_passwords.insert(key.to_owned(), Bytes::copy_from_slice(value))
                }
                None => self.node_passwords.remove(key),
            };
        }
    }

    /// Returns the commands that delete the backup's node passwords that `replaced` does not have.
    /// They belong to previous SD cards, so K3s would reject the present ones. K3s stores a node's
    /// password again when that node connects.
    pub(super) fn delete_outdated_passwords(&self, replaced: &Self) -> Vec<Command> {
        let outdated = self
            .node_passwords
            .iter()
            .filter(|(key, value)| replaced.node_passwords.get(*key) != Some(value));
        let request =
            |key: &String| DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
        outdated.map(|(key, _)| Command::DeleteRange(request(key))).collect()
    }

    /// Returns the prompt's line about a backup from another release of K3s, as after the loss of
    /// all cards. `installed` is this board's release, which counts if `replaced` has no Node.
    pub(super) fn release_warning(
        &self,
        replaced: &Self,
        installed: Option<K3sVersion>,
    ) -> Option<String> {
        let then = *self.releases.values().max()?;
        let now = replaced.releases.values().max().copied().or(installed)?;
        let install = then.install_command();

        let advice = if now < then && now.upgrades_to(then) {
            format!("Run `k3s-server upgrade --k3s {then}` before you restore it.")
        } else if now < then {
            format!("Run `{install}` on each board before you restore it.")
        } else if now.skips_minor_after(then) {
            format!(
                "{TAKES_RELEASE} On any other, K3s does not start until you run `{install}` there."
            )
        } else if now.has_later_minor_than(then) {
            format!(
                "{TAKES_RELEASE} If that download fails, its K3s does not start until you run \
                 `{install}` with --file. Any other server upgrades the restored data."
            )
        } else {
            return None;
        };
        Some(format!("The backup is from K3s {then}, but the servers have {now}. {advice}\n"))
    }

    /// Returns the prompt's line about the claims in `replaced` that lose their volumes.
    pub(super) fn claims_warning(&self, replaced: &Self) -> Option<String> {
        let change = |(claim, volume): (&String, &String)| match self.claims.get(claim) {
            None => Some(format!("{} (removed)", claim.escape_debug())),
            Some(then) => (then != volume)
                .then(|| format!("{} (gets an earlier volume)", claim.escape_debug())),
        };
        let mut changed: Vec<String> = replaced.claims.iter().filter_map(change).collect();
        if changed.len() > CLAIMS_SHOWN {
            let more = changed.split_off(CLAIMS_SHOWN).len();
            changed.push(format!("and {more} more"));
        }
        (!changed.is_empty()).then(|| {
            format!(
                "These claims lose their present volumes: {}. The files stay on the boards; see \
                 `k3s-server volume list` afterwards.\n",
                changed.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use k3s_server_k3s::objects::stored;

    use super::*;

    #[test]
    fn only_passwords_that_the_replaced_data_lacks_are_deleted() {
        let key = |node| format!("{SECRETS}{node}{NODE_PASSWORD}");
        let [mut backup, mut replaced] = <[BoardObjects; 2]>::default();
        for key in [key("same"), key("new-card"), format!("{SECRETS}k3s-serving")] {
            backup.apply(key.as_bytes(), Some(b"old"));
        }
        replaced.apply(key("same").as_bytes(), Some(b"old"));
        replaced.apply(key("new-card").as_bytes(), Some(b"new"));

        let expected = DeleteRangeRequest { key: key("new-card").into(), ..Default::default() };
        assert_eq!(backup.delete_outdated_passwords(&replaced), [Command::DeleteRange(expected)]);
    }

    #[test]
    fn warning_names_the_step_that_a_backup_of_another_k3s_needs() {
        let version = |text: &str| format!("v1.{text}+k3s1").parse().unwrap();
        let with = |release: &str| BoardObjects {
            releases: [("pi-1".to_owned(), version(release))].into(),
            ..BoardObjects::default()
        };
        let install = "`k3s-server k3s install --version v1.37.2+k3s1 --replace`";
        let backup = with("37.2");

        for (servers, expected) in [
            ("36.3", "`k3s-server upgrade --k3s v1.37.2+k3s1` before"),
            ("35.1", &format!("{install} on each board before")),
            ("38.0", "upgrades the restored data"),
            ("39.0", &format!("until you run {install}")),
        ] {
            let warning = backup.release_warning(&with(servers), None).unwrap();
            assert!(warning.contains(expected), "{warning}");
            let on_new_card =
                backup.release_warning(&BoardObjects::default(), Some(version(servers)));
            assert_eq!(on_new_card, Some(warning));
        }
        for replaced in [with("37.2"), with("37.9"), BoardObjects::default()] {
            assert_eq!(backup.release_warning(&replaced, None), None);
        }
    }

    #[test]
    fn warning_names_the_claims_that_are_removed_or_rebound() {
        let [mut backup, mut replaced] = <[BoardObjects; 2]>::default();
        for objects in [&mut backup, &mut replaced] {
            for claim in ["a/same", "a/newer", "a/recreated"] {
                objects.apply(&PersistentVolumeClaim::key(claim), Some(stored::CLAIM));
            }
        }
        assert_eq!(backup.claims_warning(&replaced), None);

        backup.apply(&PersistentVolumeClaim::key("a/newer"), None);
        backup.claims.insert("a/recreated".to_owned(), "pvc-earlier".to_owned());

        let warning = backup.claims_warning(&replaced).unwrap();
        assert!(
            warning.contains(": a/newer (removed), a/recreated (gets an earlier volume)."),
            "{warning}"
        );
    }
}
