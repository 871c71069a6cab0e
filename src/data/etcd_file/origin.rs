//! What a backup says of the cluster that it comes from, in a bucket of our own that etcd's tools
//! pass over: who its servers were, its critical flags, and its authority, sealed with the token.
//!
//! With it a new card continues the cluster: the same token line opens it, certificates go on being
//! valid, and servers that were left behind are told so.
//!
//! # Format
//!
//! Bucket `k3s-server`, version 1: `format`, `cluster`, `authority` if it could be sealed, and a
//! row `record/NAME` for each record that is replicated beside the keys.

use bytes::Bytes;

use super::bolt::{BoltReadError, Reader};
use k3s_server_base::types::ClusterId;

/// The bucket's name.
pub const BUCKET: &str = "k3s-server";

const FORMAT: &[u8] = b"1";
const RECORD: &[u8] = b"record/";

/// A row of the bucket.
pub type OriginRow = (Vec<u8>, Vec<u8>);

/// The cluster that a backup was made of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupOrigin {
    /// Its id.
    pub cluster: ClusterId,
    /// Its authority, sealed (`token::sealed`).
    pub authority: Option<Vec<u8>>,
    /// Replicated records by name.
    pub records: Vec<(String, Bytes)>,
}

impl BackupOrigin {
    /// A replicated record.
    pub fn record(&self, name: &str) -> Option<Bytes> {
        self.records.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    /// As it is written.
    pub fn rows(&self) -> Vec<OriginRow> {
        let mut rows: Vec<OriginRow> = vec![
            (b"format".to_vec(), FORMAT.to_vec()),
            (b"cluster".to_vec(), self.cluster.get().to_be_bytes().to_vec()),
        ];
        rows.extend(self.authority.iter().map(|sealed| (b"authority".to_vec(), sealed.clone())));
        let record =
            |(name, value): &(String, Bytes)| ([RECORD, name.as_bytes()].concat(), value.to_vec());
        rows.extend(self.records.iter().map(record));
        rows
    }

    /// Reads it; `None` in a file of etcd's or K3s' own, and in one of a later format.
    pub fn read(file: &Reader) -> Result<Option<Self>, BoltReadError> {
        let Some(bucket) = file.bucket(BUCKET)? else { return Ok(None) };
        let (mut origin, mut known) = (Self::default(), false);
        let mut cursor = bucket.cursor();
        while let Some((key, value)) = cursor.next()? {
            match &key[..] {
                b"format" => known = value == FORMAT,
                b"cluster" => {
                    let id = value.first_chunk().map_or(0, |id| u64::from_be_bytes(*id));
                    origin.cluster = ClusterId::new(id);
                }
                b"authority" => origin.authority = Some(value.to_vec()),
                other => {
                    let name = other.strip_prefix(RECORD).map(String::from_utf8_lossy);
                    origin.records.extend(name.map(|name| (name.into_owned(), value)));
                }
            }
        }
        Ok(Some(origin).filter(|_| known))
    }
}
