//! The file in which a board without `node-ip` remembers the subnet of its cluster.
//!
//! The names of interfaces and the metrics of routes change by themselves, but that subnet does
//! not. The daemon writes the file, and root's handover reads it too, so that the datastore and K3s
//! choose alike. Its content only selects among the board's own interfaces.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::libc;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::subnet::Subnet;
use k3s_server_base::env::{host, kept_file, small_file, threads};

/// The file's name in the data directory.
const FILE: &str = "interfaces.json";

/// The subnet of the board's cluster, and the interface through which the board was last in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) interface: String,
    pub(super) subnet: Subnet,
}

impl Record {
    pub(super) async fn write(&self, db_dir: &Path) -> io::Result<()> {
        kept_file::ensure(&host::env(), &db_dir.join(FILE), &serde_json::to_vec(self)?).await
    }
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum StoredRecord {
    #[default]
    Missing,
    /// The file is damaged, or is from release 0.9.0. The board then keeps the address that it has.
    Unusable,
    Found(Record),
}

impl StoredRecord {
    pub(super) fn read(db_dir: &Path) -> Self {
        let read = || -> io::Result<Vec<u8>> {
            // The daemon's user must not make root wait for a pipe, or read another file.
            let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
            let file = fs::File::options().read(true).custom_flags(flags).open(db_dir.join(FILE));
            let mut bytes = Vec::new();
            file?.take(small_file::BYTES_MAX).read_to_end(&mut bytes)?;
            Ok(bytes)
        };

        match threads::blocking(read) {
            Ok(bytes) => Self::parse(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::Missing,
            Err(_) => Self::Unusable,
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Self {
        let mut json: Json = serde_json::from_slice(bytes).unwrap_or_default();
        // Release 0.10.0 lists several interfaces, and names the one that the board uses.
        if let Some(current) = json["current"].as_str() {
            json = serde_json::json!({ "interface": current, "subnet": json["subnets"][current] });
        }
        Record::deserialize(json).map_or(Self::Unusable, Self::Found)
    }
}
