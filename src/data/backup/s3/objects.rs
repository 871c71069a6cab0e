//! Gives other packages a folder in the bucket of the datastore's backups, with the same settings,
//! retries and errors. Every method blocks.

use std::io::Read as _;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rusty_s3::actions::ListObjectsV2;
use ureq::http::StatusCode;

use super::{
    BucketClient, BucketError, LIST_BYTES_MAX, LIST_PAGES_MAX, Payload, in_namespace, text,
};
use k3s_server_settings::config::S3;

/// The time for which new folders share one client. A new client reads the CA certificates again.
const SHARED_FOR: Duration = Duration::from_mins(1);

/// The client that was created last, with its settings and the time of its creation.
static SHARED: Mutex<Option<(S3, Instant, BucketClient)>> = Mutex::new(None);

fn shared_client(s3: &S3) -> Result<BucketClient, BucketError> {
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((settings, created, client)) = &*shared
        && settings == s3
        && created.elapsed() < SHARED_FOR
    {
        return Ok(client.clone());
    }
    let client = BucketClient::open(s3)?;
    *shared = Some((s3.clone(), Instant::now(), client.clone()));
    Ok(client)
}

/// A folder below `etcd-s3-folder`. Names are relative to it, and may contain slashes.
#[derive(Debug)]
pub struct ObjectFolder(BucketClient);

impl ObjectFolder {
    /// Prepares the client without sending a request. Folders share their connections.
    pub fn open(s3: &S3, folder: &str) -> Result<Self, BucketError> {
        let bucket = shared_client(s3)?;
        Ok(Self(BucketClient { folder: bucket.key(folder), ..bucket }))
    }

    /// Returns the name and size of every object whose name starts with a prefix.
    pub fn list(&self, prefix: &str) -> Result<Vec<(String, u64)>, BucketError> {
        let Self(bucket) = self;
        let folder = bucket.key("");
        let prefix = bucket.key(prefix);

        let mut objects = Vec::new();
        let mut continuation = None::<String>;
        for _ in 0..LIST_PAGES_MAX {
            let mut action = bucket.endpoint_bucket.list_objects_v2(Some(&bucket.credentials));
            action.with_prefix(prefix.as_str());
            if let Some(token) = continuation.take() {
                action.with_continuation_token(token);
            }

            let xml = text(&mut bucket.send(action, Payload::None)?, LIST_BYTES_MAX);
            let xml = in_namespace(&xml.map_err(|error| bucket.unreachable(error))?);
            let page =
                ListObjectsV2::parse_response(&xml).map_err(|_error| bucket.invalid_response())?;
            for object in page.contents {
                if let Some(name) = object.key.strip_prefix(&folder) {
                    objects.push((name.to_owned(), object.size.unwrap_or(0)));
                }
            }

            continuation = page.next_continuation_token;
            if continuation.is_none() {
                return Ok(objects);
            }
        }
        Err(bucket.invalid_response())
    }

    /// Reads at most `length` bytes from an offset on. Returns `None` if there is no such object.
    pub fn read(&self, name: &str, from: u64, length: u64) -> Result<Option<Vec<u8>>, BucketError> {
        let mut download = match self.0.get(name, from..from.saturating_add(length)) {
            Err(BucketError::Refused { status: StatusCode::NOT_FOUND, .. }) => return Ok(None),
            download => download?,
        };
        let mut bytes = Vec::new();
        download.read_to_end(&mut bytes)?;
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
