//! Ends the requests for volumes that a backup contains.
//!
//! A request that was pending when the backup was made would be pending again after its restore. A
//! board would then repeat an old `volume restore`, and give the app old data.

use std::collections::BTreeMap;

use bytes::Bytes;
use k3s_server_base::proto::etcdserverpb::PutRequest;
use k3s_server_store::command::Command;
use serde_json::{Map, Value};

/// The prefix of the volumes' records, and the field of a record that has its request. The package
/// `k3s-server-volumes` defines both.
const RECORD_PREFIX: &str = "/k3s-server/volumes/";
const REQUEST: &str = "request";

/// The records of a backup whose request has no outcome, by key, each without that request.
#[derive(Debug, Default)]
pub(super) struct VolumeRequests(BTreeMap<Bytes, Bytes>);

impl VolumeRequests {
    /// Applies a write, or a deletion if `value` is `None`. Other keys are ignored.
    pub(super) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        if !key.starts_with(RECORD_PREFIX.as_bytes()) {
            return;
        }
        match value.and_then(without_open_request) {
            Some(record) => self.0.insert(Bytes::copy_from_slice(key), record),
            None => self.0.remove(key),
        };
    }

    /// Returns the commands that remove the requests from their records.
    pub(super) fn end_all(&self) -> impl Iterator<Item = Command> {
        self.0
            .clone()
            .into_iter()
            .map(|(key, value)| Command::Put(PutRequest { key, value, ..PutRequest::default() }))
    }
}

/// Returns a record without its request, if that has no outcome. All other fields stay, including
/// those of other releases.
fn without_open_request(record: &[u8]) -> Option<Bytes> {
    let mut fields: Map<String, Value> = serde_json::from_slice(record).ok()?;
    let request = fields.remove(REQUEST)?;
    if request.is_null() || !request["outcome"].is_null() {
        return None;
    }
    Some(Value::Object(fields).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: &str = r#"{"claim":"a/b","request":{"id":1,"outcome":null}}"#;
    const ENDED: &str = r#"{"claim":"a/b","request":{"id":1,"outcome":{"Ok":""}}}"#;

    #[test]
    fn only_a_record_whose_last_version_has_an_open_request_is_written() {
        let key = format!("{RECORD_PREFIX}pv");
        for (last, expected) in [
            (Some(OPEN), Some(r#"{"claim":"a/b"}"#)),
            (Some(ENDED), None),
            (Some(r#"{"request":null}"#), None),
            (None, None),
        ] {
            let mut requests = VolumeRequests::default();
            requests.apply(b"/registry/other", Some(OPEN.as_bytes()));
            requests.apply(key.as_bytes(), Some(OPEN.as_bytes()));
            requests.apply(key.as_bytes(), last.map(str::as_bytes));

            let expected = expected.map(|value| {
                let key = key.clone().into();
                Command::Put(PutRequest { key, value: value.into(), ..PutRequest::default() })
            });
            assert_eq!(Vec::from_iter(requests.end_all()), Vec::from_iter(expected), "{last:?}");
        }
    }
}
