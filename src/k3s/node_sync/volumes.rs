//! Lists the volumes that live on the card of one board, such as those of `local-path`.

use std::fmt;

use serde::Serialize;

use crate::objects::{self, Object as _, schema};
use crate::token::store::TokenStoreError;
use k3s_server_cluster::client::ClientTarget;

/// A PersistentVolume that is a directory of one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct LocalVolume {
    /// The node's name.
    pub node: String,
    /// `namespace/name` of its claim; empty if it has none.
    pub claim: String,
    /// Its own name.
    pub name: String,
    /// As it was claimed: `2Gi`.
    pub size: String,
    /// The directory.
    pub path: String,
}

impl fmt::Display for LocalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.claim.is_empty() { &self.name } else { &self.claim };
        write!(f, "{} ({})", name.escape_debug(), self.size.escape_debug())
    }
}

/// As the server behind the connection has them, in the order of their nodes. Needs no quorum.
pub async fn fetch(connection: &ClientTarget) -> Result<Vec<LocalVolume>, TokenStoreError> {
    let mut all = Vec::new();
    let prefix = schema::PersistentVolume::PREFIX;
    objects::each(connection, prefix, true, &mut |one| all.extend(volume(&one.value))).await?;
    all.sort();
    Ok(all)
}

/// Each node of a sorted list, with its volumes in one line.
pub fn by_node(volumes: &[LocalVolume]) -> Vec<(String, String)> {
    let line = |some: &[LocalVolume]| {
        let names: Vec<_> = some.iter().map(LocalVolume::to_string).collect();
        (some[0].node.clone(), names.join(", "))
    };
    volumes.chunk_by(|one, other| one.node == other.node).map(line).collect()
}

/// Reads a stored PersistentVolume. Returns `None` unless it is a directory of one node.
pub fn volume(value: &[u8]) -> Option<LocalVolume> {
    let schema::PersistentVolume { metadata, mut spec } = schema::PersistentVolume::read(value)?;
    let path = spec.source.local.or(spec.source.host_path)?.name;
    let term = spec.affinity.required?.terms.into_iter().next()?;
    let mut rules = term.labels.into_iter().chain(term.fields);
    let bound =
        rules.find(|rule| ["kubernetes.io/hostname", "metadata.name"].contains(&&*rule.key));
    Some(LocalVolume {
        node: bound?.values.into_iter().next()?,
        claim: spec.claim.map(|it| format!("{}/{}", it.namespace, it.name)).unwrap_or_default(),
        name: metadata.name,
        size: spec.capacity.remove("storage")?.name,
        path,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::stored::{SHARED_VOLUME, VOLUME};

    #[test]
    fn directories_that_are_bound_to_a_node_are_listed_and_other_volumes_are_not() {
        let local = volume(VOLUME).unwrap();
        assert_eq!((&*local.path, volume(SHARED_VOLUME)), ("/srv", None));
        let unclaimed = LocalVolume { claim: String::new(), ..local.clone() };
        let line = "default/files-pi-2 (1Gi), files-pi-2 (1Gi)";
        assert_eq!(by_node(&[local, unclaimed]), [("pi-2".to_owned(), line.to_owned())]);
    }
}
