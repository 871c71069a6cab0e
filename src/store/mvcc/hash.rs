//! Hashes the store, so that members can be compared.
//!
//! [`ReadTxn::hash_kv`] covers the keys as of a revision, and is comparable between members
//! regardless of how far they have compacted. [`ReadTxn::state_hash`] covers every record of every
//! table, and is comparable between members that have applied the same entry.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use redb::ReadableTable;
use sha2::{Digest, Sha256};

use k3s_server_base::types::Revision;

use super::format::{RevRecord, RevisionPosition, Table};
use super::view;
use super::{KeyRange, ReadTxn, RevisionError, StoreError, StoreView};

/// The result of [`ReadTxn::hash_kv`]: the hash, the compacted revision (-1 before the first
/// compaction, as in etcd), and the hashed revision.
pub type KvHash = (u32, Revision, Revision);

/// A SHA-256 hash of all replicated records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHash(pub [u8; 32]);

impl std::fmt::Display for StateHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// A hasher that receives records in table and key order, and produces a [`StateHash`].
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

/// The number of keys that are hashed after one scan, which takes up to 16 MiB for their positions.
/// It is small in tests, so that they need several scans.
const SORTED_MAX: usize = if cfg!(test) { 4 } else { 1 << 19 };

impl ReadTxn {
    /// Computes etcd's HashKV over the keys that existed at revision `at`, or at the newest
    /// revision for `None`, using the last change of each key up to then.
    ///
    /// The result equals that of an etcd that is compacted at this revision. etcd also hashes the
    /// changes between the last compaction and the revision, and caches a few hashes from before
    /// each compaction until it restarts. Its members therefore disagree when one was restarted or
    /// lags in compacting. Members can only always agree on data that no compaction removes.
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

        let mut crc = crc32c::crc32c(ETCD_BUCKET);
        let mut buffer = Vec::new();
        let mut last = None;
        loop {
            let live = self.next_live(upto, last)?;
            for position in &live {
                let bytes = self.rev.get(&position.to_key())?;
                let bytes = bytes.ok_or_else(|| {
                    let RevisionPosition { main, sub } = position;
                    let what = format!("revision {main}.{sub} is missing");
                    StoreError::damaged(Table::Rev.name(), what)
                })?;
                let record = RevRecord::decode(*position, bytes.value())?;
                etcd_bytes(*position, &record, &mut buffer);
                crc = crc32c::crc32c_append(crc, &buffer);
            }
            if live.len() < SORTED_MAX {
                return Ok(Ok((crc, Revision::new(self.compacted_raw()), upto)));
            }
            last = live.last().copied();
        }
    }

    /// Returns the first [`SORTED_MAX`] positions after `last` of the keys that existed at `upto`.
    /// etcd hashes the keys in this order.
    fn next_live(
        &self,
        upto: Revision,
        last: Option<RevisionPosition>,
    ) -> Result<Vec<RevisionPosition>, StoreError> {
        let mut live = Vec::new();
        self.visit(&KeyRange::From(Bytes::new()), upto, &mut |_, entry| {
            if live.len() == 2 * SORTED_MAX {
                live.select_nth_unstable(SORTED_MAX);
                live.truncate(SORTED_MAX);
            }
            live.extend(Some(entry.at).filter(|at| last < Some(*at)));
            Ok(ControlFlow::Continue(()))
        })?;
        live.sort_unstable();
        live.truncate(SORTED_MAX);
        Ok(live)
    }

    /// Hashes every record of every table, and verifies each one.
    pub fn state_hash(&self) -> Result<StateHash, StoreError> {
        let mut hasher = StateHasher::new();
        self.each_record(&mut |table, key, value| {
            hasher.record(table, key, value);
            Ok(())
        })?;
        Ok(hasher.finish())
    }
}

/// Encodes a put into `buffer` as etcd stores it: the revision key, followed by the key-value
/// message.
fn etcd_bytes(at: RevisionPosition, record: &RevRecord<'_>, buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.extend_from_slice(&at.main.to_be_bytes());
    buffer.push(ETCD_SEPARATOR);
    buffer.extend_from_slice(&u64::from(at.sub).to_be_bytes());
    view::key_value(at.main, record).encode_raw(buffer);
}
