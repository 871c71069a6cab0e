//! Takes from a server's Node the address that its board no longer has.
//!
//! K3s' network policy controller reads the address from the Node, and ends K3s if no interface has
//! it. The kubelet writes a Node's addresses only where there are none. Otherwise that is left to
//! the cloud controller, which looks once a minute, and which runs in the same K3s: so when all
//! boards have new addresses, none lives long enough. Without addresses, and without the
//! annotations from which the cloud controller would write them again, the Node is as at its
//! registration. It keeps its pods, its labels and its pod network.

use std::net::IpAddr;

use super::NODES;
use crate::k3s::objects::{Field, MAGIC, METADATA, Message, RAW, unless_changed};
use crate::k3s::own_address::is_gone;
use crate::k3s::token::store::StoreError;
use k3s_server_base::proto::etcdserverpb::RangeRequest;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_cluster::client::Connection;

/// Numbers of fields: two of `ObjectMeta`, a Node's `status`, and its `addresses`.
const LABELS: u32 = 11;
const ANNOTATIONS: u32 = 12;
const STATUS: u32 = 3;
const ADDRESSES: u32 = 5;

/// What K3s and the kubelet tell the cloud controller.
const HINTS: [&str; 2] = ["k3s.io/internal-ip", "alpha.kubernetes.io/provided-node-ip"];

/// Removes the address, while K3s does not run on this board. Returns the address, if there was
/// such a one.
pub async fn forget_former(
    connection: &Connection,
    node: &str,
) -> Result<Option<IpAddr>, StoreError> {
    let mut client = KvClient::new(connection.open().await?);
    loop {
        let range = RangeRequest { key: format!("{NODES}{node}").into(), ..Default::default() };
        let Some(object) = client.range(range).await?.into_inner().kvs.pop() else {
            return Ok(None);
        };
        let former = internal(&object.value).filter(|address| is_gone(*address));
        let Some(value) = former.and_then(|_| without_addresses(&object.value)) else {
            return Ok(None);
        };
        if client.txn(unless_changed(&object, Some(value))).await?.into_inner().succeeded {
            return Ok(former);
        }
    }
}

/// The first one, which the network policy controller looks for.
fn internal(value: &[u8]) -> Option<IpAddr> {
    Message::object(value)?.inner(STATUS)?.entry(ADDRESSES, "InternalIP")?.text(2)?.parse().ok()
}

fn without_addresses(value: &[u8]) -> Option<Vec<u8>> {
    let envelope = Message::split(value.strip_prefix(MAGIC)?)?;
    let node = envelope.inner(RAW)?;
    let is_hint = |field: &Field<'_>| {
        let key = || Message::split(field.content)?.text(1);
        matches!(field.number, LABELS | ANNOTATIONS)
            && key().is_some_and(|key| HINTS.contains(&key))
    };
    let status = node.inner(STATUS)?.without(|field| field.number == ADDRESSES);
    let node = node.with(METADATA, &node.inner(METADATA)?.without(is_hint));
    Some([MAGIC, &envelope.with(RAW, &Message::split(&node)?.with(STATUS, &status))].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::k3s::objects::field;

    fn node(has_addresses: bool) -> Vec<u8> {
        let pair = |number, key: &str, value: &str| {
            field(number, &[field(1, key.as_bytes()), field(2, value.as_bytes())].concat())
        };
        let mut metadata = vec![field(1, b"pi-1"), pair(ANNOTATIONS, "k3s.io/hostname", "pi-1")];
        let mut status = vec![pair(4, "Ready", "True"), field(8, &[b'i'; 300])];
        if has_addresses {
            metadata.extend(HINTS.map(|key| pair(ANNOTATIONS, key, "10.0.0.1")));
            metadata.push(pair(LABELS, HINTS[0], "10.0.0.1"));
            let all = [("Hostname", "pi-1"), ("InternalIP", "10.0.0.1"), ("InternalIP", "fd00::1")];
            status.extend(all.map(|(kind, address)| pair(ADDRESSES, kind, address)));
        }
        let spec = field(2, &field(1, b"10.42.0.0/24"));
        let object = [field(METADATA, &metadata.concat()), spec, field(STATUS, &status.concat())];
        [MAGIC, &field(1, b"kind"), &field(RAW, &object.concat())].concat()
    }

    #[test]
    fn node_loses_its_addresses_and_what_would_bring_them_back_and_nothing_else() {
        assert_eq!(internal(&node(true)), "10.0.0.1".parse().ok());
        assert_eq!(without_addresses(&node(true)), Some(node(false)));
        assert_eq!(internal(&node(false)), None);
        assert_eq!(internal(b"k8s:enc:aescbc:v1:key:10.0.0.1"), None);
    }
}
