//! The description of the source cluster in a backup: its servers, its critical flags, and its CA,
//! encrypted with the token. It is stored in a bucket of our own, which etcd's tools ignore.
//!
//! With it, a server on a new card can continue the cluster: the same token works, certificates
//! stay valid, and servers that missed the restore can be told so.
//!
//! # Format
//!
//! Bucket `k3s-server`, version 1: `format`, `cluster`, `authority` if the CA could be encrypted,
//! and a row `record/NAME` for each record that is replicated alongside the keys.

use bytes::Bytes;

use super::bolt::{BoltReadError, BoltReader};
use k3s_server_base::types::ClusterId;

/// The bucket's name.
pub const BUCKET: &str = "k3s-server";

const FORMAT: &[u8] = b"1";
const RECORD: &[u8] = b"record/";

/// A key and value in the bucket.
pub type OriginRow = (Vec<u8>, Vec<u8>);

/// The cluster that a backup was taken from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupOrigin {
    pub cluster: ClusterId,
    /// The cluster's CA, encrypted with the token (`token::sealed`).
    pub authority: Option<Vec<u8>>,
    /// Replicated records by name.
    pub records: Vec<(String, Bytes)>,
}

impl BackupOrigin {
    /// Looks up a replicated record by name.
    pub fn record(&self, name: &str) -> Option<Bytes> {
        self.records.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    /// Encodes the origin as bucket rows.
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

    /// Reads the origin from a file. Returns `None` for a file written by etcd or K3s, or in a
    /// later format.
    pub fn read(file: &BoltReader) -> Result<Option<Self>, BoltReadError> {
        let Some(bucket) = file.bucket(BUCKET)? else { return Ok(None) };
        let mut origin = Self::default();
        let mut known = false;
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
        Ok(if known { Some(origin) } else { None })
    }
}
