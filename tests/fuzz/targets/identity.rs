//! Fuzzes the parser of `node.json`, which stores the identity of a node.

use std::path::{Path, PathBuf};

use k3s_server::identity::FILE;
use k3s_server::identity::{Identity, MembershipPhase};
use k3s_server::testkit::FaultDisk;
use k3s_server::testkit::wait;
use k3s_server::types::{ClusterId, NodeId};

use super::memory::env;

pub const DICTIONARY: &[&[u8]] = &[
    b"\"format\": 1",
    b"\"format\": 2",
    b"\"epoch\"",
    b"\"phase\"",
    b"\"founding\"",
    b"\"joining\"",
    b"\"setting-aside\"",
    b"\"member\"",
    b"\"replaces\"",
    b"\"cluster\"",
    b"\"node\"",
    b"\"check\"",
    b"null",
    b"-1",
    b"1e999",
    b"\\ud800",
    b"{",
    b"[[[[[[[[",
    b"+1",
    b"0x1",
];

const WRITTEN: Identity = Identity {
    cluster: ClusterId::new(0xfeed),
    node: NodeId::new(0xbeef),
    epoch: 7,
    phase: MembershipPhase::Joining { replaces: Some(NodeId::new(0xdead)) },
};

/// The file as release 0.1.0 wrote it.
const FORMAT_1: &[u8] =
    b"{\n  \"format\": 1,\n  \"cluster\": \"feed\",\n  \"node\": \"beef\",\n  \"check\": 3091785842\n}\n";

fn path() -> PathBuf {
    Path::new("db").join(FILE)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let disk = FaultDisk::with_dir(Path::new("db"));
    wait(WRITTEN.store(&env(&disk), Path::new("db"))).unwrap();
    vec![disk.contents()[&path()].clone(), FORMAT_1.to_vec()]
}

/// Checks that an accepted identity survives being stored and loaded, and that an error names the
/// file.
pub fn run(input: &[u8]) {
    let disk = FaultDisk::with_files(&[(path(), input.to_vec())].into());
    match Identity::load(&env(&disk), Path::new("db")) {
        Ok(found) => {
            let found = found.expect("the file was just created");
            let again = FaultDisk::with_dir(Path::new("db"));
            wait(found.store(&env(&again), Path::new("db"))).unwrap();
            let loaded = Identity::load(&env(&again), Path::new("db")).unwrap();
            assert_eq!(loaded, Some(found));
        }
        Err(error) => {
            assert!(error.to_string().contains(FILE), "the error does not name the file: {error}")
        }
    }
}
