//! Lists the volumes that live on the card of one board, such as those of `local-path`.

use std::fmt;

use serde::Serialize;

use crate::k3s::objects::{self, METADATA, Message};
use crate::k3s::token::store::StoreError;
use k3s_server_cluster::client::Connection;

/// Numbers of fields: a volume's `spec`, four of that, and two kinds of its source.
const SPEC: u32 = 2;
const CAPACITY: u32 = 1;
const SOURCE: u32 = 2;
const CLAIM: u32 = 4;
const AFFINITY: u32 = 9;
const HOST_PATH: u32 = 3;
const LOCAL: u32 = 20;

/// A PersistentVolume that is a directory of one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Volume {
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

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.claim.is_empty() { &self.name } else { &self.claim };
        write!(f, "{} ({})", name.escape_debug(), self.size.escape_debug())
    }
}

/// As the server behind the connection has them, in the order of their nodes. Needs no quorum.
pub async fn ask(connection: &Connection) -> Result<Vec<Volume>, StoreError> {
    let mut all = Vec::new();
    let prefix = "/registry/persistentvolumes/";
    objects::each(connection, prefix, true, &mut |one| all.extend(volume(&one.value))).await?;
    all.sort();
    Ok(all)
}

/// Each node of a sorted list, with its volumes in one line.
pub fn by_node(volumes: &[Volume]) -> Vec<(String, String)> {
    let line = |some: &[Volume]| {
        let names: Vec<_> = some.iter().map(Volume::to_string).collect();
        (some[0].node.clone(), names.join(", "))
    };
    volumes.chunk_by(|one, other| one.node == other.node).map(line).collect()
}

fn volume(value: &[u8]) -> Option<Volume> {
    let object = Message::object(value)?;
    let spec = object.inner(SPEC)?;
    let source = spec.inner(SOURCE)?;
    let path = source.inner(LOCAL).or_else(|| source.inner(HOST_PATH))?.text(1)?;
    // `required`, its first term, and there `matchExpressions` or `matchFields`.
    let term = spec.inner(AFFINITY)?.inner(1)?.inner(1)?;
    let bound = term.entry(1, "kubernetes.io/hostname").or_else(|| term.entry(2, "metadata.name"));
    let claim = spec.inner(CLAIM).and_then(|it| Some(format!("{}/{}", it.text(2)?, it.text(3)?)));
    Some(Volume {
        node: bound?.text(3)?.to_owned(),
        claim: claim.unwrap_or_default(),
        name: object.inner(METADATA)?.text(1)?.to_owned(),
        size: spec.entry(CAPACITY, "storage")?.inner(2)?.text(1)?.to_owned(),
        path: path.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::k3s::objects::{MAGIC, RAW, field};

    fn stored(source: u32, node: Option<&str>, claim: Option<&str>) -> Vec<u8> {
        let size = [field(1, b"storage"), field(2, &field(1, b"2Gi"))].concat();
        let mut spec =
            vec![field(CAPACITY, &size), field(SOURCE, &field(source, &field(1, b"/d")))];
        spec.extend(
            claim
                .map(|name| field(CLAIM, &[field(2, b"apps"), field(3, name.as_bytes())].concat())),
        );
        spec.extend(node.map(|node| {
            let key = field(1, b"kubernetes.io/hostname");
            let rule = [key, field(2, b"In"), field(3, node.as_bytes())].concat();
            field(AFFINITY, &field(1, &field(1, &field(1, &rule))))
        }));
        let object = [field(METADATA, &field(1, b"pv-1")), field(SPEC, &spec.concat())].concat();
        [MAGIC, &field(RAW, &object)].concat()
    }

    #[test]
    fn directories_that_are_bound_to_a_node_are_listed_and_other_volumes_are_not() {
        const NFS: u32 = 5;
        let all = [
            stored(LOCAL, Some("pi-1"), Some("db")),
            stored(HOST_PATH, Some("pi-1"), None),
            stored(LOCAL, Some("pi-2"), Some("web")),
            stored(NFS, Some("pi-2"), Some("shared")),
            stored(HOST_PATH, None, Some("anywhere")),
        ];
        let found: Vec<_> = all.iter().filter_map(|value| volume(value)).collect();

        let expected = [("pi-1", "apps/db (2Gi), pv-1 (2Gi)"), ("pi-2", "apps/web (2Gi)")];
        assert_eq!(by_node(&found), expected.map(|(node, line)| (node.into(), line.into())));
    }
}
