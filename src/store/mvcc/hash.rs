//! Hashes the store, so that members can be compared.
//!
//! Two sums. [`ReadTxn::hash_kv`] is the keys as they were at a revision: comparable between
//! members whatever they have compacted so far. [`ReadTxn::state_hash`] is every record of every
//! table: comparable between members that applied the same entry.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use k3s_server_base::types::Revision;

use super::format::{RevRecord, RevisionPosition, Table};
use super::view;
use super::{KeyRange, ReadTxn, RevisionError, StoreError, StoreView};

/// The result of [`ReadTxn::hash_kv`]: the hash, the compacted revision (-1 before the first
/// compaction, as in etcd), and the hashed revision.
pub type KvHash = (u32, Revision, Revision);

/// A sum over everything that is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash(pub [u8; 32]);

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Sums up records in the order of the tables and of their keys.
#[derive(Debug, Default)]
pub(super) struct StateHasher(Sha256);

impl StateHasher {
    pub(super) fn new() -> Self {
        Self::default()
    }

    pub(super) fn record(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.0.update([table.tag()]);
        self.0.update((key.len() as u64).to_le_bytes());
        self.0.update(key);
        self.0.update((value.len() as u64).to_le_bytes());
        self.0.update(value);
    }

    pub(super) fn finish(self) -> StateHash {
        StateHash(self.0.finalize().into())
    }
}

/// The separator between the two halves of a revision in etcd's own keys.
const ETCD_SEPARATOR: u8 = b'_';
/// The name of etcd's bucket, with which its hash begins.
const ETCD_BUCKET: &[u8] = b"key";

impl ReadTxn {
    /// etcd's HashKV of the keys that existed at a revision (`None`: the newest), with their last
    /// change until then.
    ///
    /// It is the number that etcd gives when it is compacted at this revision. etcd also counts the
    /// changes between the last compaction and the revision, and remembers a few numbers from
    /// before each compaction until it restarts, so its members disagree when one of them was
    /// restarted or is behind with compacting. What no compaction takes away is all that members
    /// can always agree about.
    pub fn hash_kv(
        &self,
        at: Option<Revision>,
    ) -> Result<Result<KvHash, RevisionError>, StoreError> {
        self.checked(|| self.read_hash_kv(at))
    }

    fn read_hash_kv(
        &self,
        at: Option<Revision>,
    ) -> Result<Result<KvHash, RevisionError>, StoreError> {
        let upto = match self.resolve(at.map_or(0, Revision::get)) {
            Ok(upto) => upto,
            Err(error) => return Ok(Err(error)),
        };
        // In the order of their changes, as etcd stores them: 16 bytes of memory for each key.
        let mut live = Vec::new();
        self.visit(&KeyRange::From(Bytes::new()), upto, &mut |_, entry| {
            live.push(entry.at);
            Ok(ControlFlow::Continue(()))
        })?;
        live.sort_unstable();
        let mut crc = crc32c::crc32c(ETCD_BUCKET);
        let mut buffer = Vec::new();
        for position in live {
            let bytes = self.rev.get(&position.to_key())?;
            let bytes = bytes.ok_or_else(|| {
                let RevisionPosition { main, sub } = position;
                StoreError::damaged(Table::Rev.name(), format!("revision {main}.{sub} is missing"))
            })?;
            let record = RevRecord::decode(position, bytes.value())?;
            etcd_bytes(position, &record, &mut buffer);
            crc = crc32c::crc32c_append(crc, &buffer);
        }
        Ok(Ok((crc, Revision::new(self.compacted_raw()), upto)))
    }

    /// Every record of every table. Checks each on the way.
    pub fn state_hash(&self) -> Result<StateHash, StoreError> {
        let mut hasher = StateHasher::new();
        self.each_record(&mut |table, key, value| {
            hasher.record(table, key, value);
            Ok(())
        })?;
        Ok(hasher.finish())
    }
}

/// A put as etcd stores it: its key, then its value.
fn etcd_bytes(at: RevisionPosition, record: &RevRecord<'_>, buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.extend_from_slice(&at.main.to_be_bytes());
    buffer.push(ETCD_SEPARATOR);
    buffer.extend_from_slice(&u64::from(at.sub).to_be_bytes());
    view::key_value(at.main, record).encode_raw(buffer);
}
