//! Gives other packages a folder in the bucket of the datastore's backups, with the same settings,
//! retries and errors. Every method blocks.

use std::io::Read as _;

use rusty_s3::actions::ListObjectsV2;
use ureq::http::StatusCode;

use super::{BucketClient, BucketError, LIST_BYTES_MAX, LIST_PAGES_MAX, in_namespace, text};
use k3s_server_settings::config::S3;

/// A folder below `etcd-s3-folder`. Names are relative to it, and may contain slashes.
#[derive(Debug)]
pub struct ObjectFolder(BucketClient);

impl ObjectFolder {
    /// Prepares the client without sending a request.
    pub fn open(s3: &S3, folder: &str) -> Result<Self, BucketError> {
        let bucket = BucketClient::open(s3)?;
        Ok(Self(BucketClient { folder: bucket.key(folder), ..bucket }))
    }

    /// Returns the name and size of every object whose name starts with a prefix.
    pub fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let Self(bucket) = self;
        let not_s3 = || BucketError::InvalidResponse(bucket.endpoint_bucket.base_url().to_string());
        let (folder, prefix) = (bucket.key(""), bucket.key(prefix));
        let (mut objects, mut next) = (Vec::new(), None::<String>);
        for _ in 0..LIST_PAGES_MAX {
            let mut action = bucket.endpoint_bucket.list_objects_v2(Some(&bucket.credentials));
            action.with_prefix(prefix.as_str());
            if let Some(token) = next.take() {
                action.with_continuation_token(token);
            }
            let xml = text(&mut bucket.send(&action, None, 0)?, LIST_BYTES_MAX);
            let xml = in_namespace(&xml.map_err(|error| bucket.unreachable(error))?);
            let page = ListObjectsV2::parse_response(&xml).map_err(|_error| not_s3())?;
            objects.extend(page.contents.into_iter().filter_map(|object| {
                Some((object.key.strip_prefix(&folder)?.to_owned(), object.size.unwrap_or(0)))
            }));
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(objects);
            }
        }
        Err(not_s3())
    }

    /// Reads at most `length` bytes from an offset on. Returns `None` if there is no such object.
    pub fn read(&self, name: &str, from: u64, length: u64) -> Result<Option<Vec<u8>>, BucketError> {
        let download = match self.0.get(name, from) {
            Err(BucketError::Refused { status: StatusCode::NOT_FOUND, .. }) => return Ok(None),
            download => download?,
        };
        let mut bytes = Vec::new();
        download.take(length).read_to_end(&mut bytes)?;
        Ok(Some(bytes))
    }

    /// Creates or replaces an object atomically.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), BucketError> {
        self.0.put(name, bytes.len() as u64, &mut |offset, buffer| {
            let offset = usize::try_from(offset).unwrap_or(usize::MAX);
            bytes.get(offset..).unwrap_or_default().read_exact(buffer)
        })
    }

    /// Deletes an object, if it exists.
    pub fn remove(&self, name: &str) -> Result<(), BucketError> {
        self.0.remove(name)
    }
}
