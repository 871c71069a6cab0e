//! Finds out what clients have stored in the datastore, which decides whether a critical flag can
//! still be corrected by editing the file.

use bytes::Bytes;
use tonic::Status;
use tonic::transport::Channel;

use k3s_server_base::proto::etcdserverpb::RangeRequest;
use k3s_server_base::proto::etcdserverpb::kv_client::KvClient;
use k3s_server_settings::critical_flags::StoredData;
use k3s_server_store::mvcc::{KeyRange, ReadTxn, StoreError, StoreView as _};

/// All keys except k3s-server's own, as ranges with the meaning of a key in them. The ranges of
/// objects come first. `0` is the character after `/`.
const RANGES: [(&str, &str, StoredData); 4] = [
    ("/k3s-server0", "\0", StoredData::Objects),
    ("/bootstrap0", "/k3s-server/", StoredData::Objects),
    ("\0", "/bootstrap/", StoredData::Objects),
    ("/bootstrap/", "/bootstrap0", StoredData::Credentials),
];

/// Returns what this view of the store contains.
pub fn in_store(view: &ReadTxn) -> Result<StoredData, StoreError> {
    for (start, end, stored) in RANGES {
        let range = KeyRange::new(start.into(), end.into());
        let mut is_used = false;
        view.visit(&range, view.revision(), &mut |_, _| {
            is_used = true;
            Ok(std::ops::ControlFlow::Break(()))
        })?;
        if is_used {
            return Ok(stored);
        }
    }
    Ok(StoredData::Nothing)
}

/// Queries a running server for what its store contains. The response may be out of date, so it
/// only predicts a start, and needs no quorum.
pub async fn fetch(channel: Channel) -> Result<StoredData, Status> {
    let mut client = KvClient::new(channel);
    for (start, end, stored) in RANGES {
        let request = RangeRequest {
            key: Bytes::from(start),
            range_end: Bytes::from(end),
            limit: 1,
            keys_only: true,
            serializable: true,
            ..RangeRequest::default()
        };
        if !client.range(request).await?.into_inner().kvs.is_empty() {
            return Ok(stored);
        }
    }
    Ok(StoredData::Nothing)
}
