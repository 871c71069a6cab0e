//! Keeps a copy of the records of resets and restores in a file in the data directory.
//!
//! The authoritative records are in the replicated state. The file serves two readers that cannot
//! open the state: a restore on a damaged card, and the handover to K3s, which runs as root.
//!
//! # Format
//!
//! Version 1 consists of the version byte, a CRC-32C of the rest, and the message `Resets`.

use std::io;
use std::path::Path;

use k3s_server_base::env::{Env, kept_file, small_file};
use k3s_server_base::proto::node::{Reset, Resets};
use prost::Message;

/// The name of the file in the data directory.
pub const FILE: &str = "resets";

/// The name of a file that gets a new random number whenever this server replaces its data on an
/// order. The handover treats a change like a restore.
pub const YIELDED: &str = "yielded";

const VERSION: u8 = 1;

/// Writes the file unless it is up to date. Removes the file if there are no resets.
pub async fn keep(env: &Env, dir: &Path, resets: &[Reset]) -> io::Result<()> {
    let mut all = resets.to_vec();
    for (age, one) in all.iter_mut().rev().enumerate() {
        one.token.clear();
        // Only the newest record needs its list, which names every server that is still missing.
        if 0 < age {
            one.left.clear();
        }
    }
    if all.is_empty() {
        return small_file::remove(&*env.disk, &dir.join(FILE));
    }
    kept_file::ensure(env, &dir.join(FILE), &encode(&Resets { all })).await
}

/// Writes a new random number to the file [`YIELDED`], so that the handover detects the replaced
/// data.
pub async fn record_data_replaced(env: &Env, dir: &Path) -> io::Result<()> {
    let number = format!("{:016x}\n", env.entropy.next_u64());
    small_file::replace(env, &dir.join(YIELDED), number.as_bytes()).await
}

/// Returns the records in the file, or none if the file cannot be read.
pub fn load(env: &Env, dir: &Path) -> Vec<Reset> {
    let content = kept_file::read(&*env.disk, &dir.join(FILE), |bytes| Ok(decode::<Resets>(bytes)));
    content.hint().flatten().unwrap_or_default().all
}

/// Returns the id of the newest restore, given the contents of the file.
pub fn last_restore(bytes: &[u8]) -> Option<u64> {
    decode::<Resets>(bytes)?.all.iter().rfind(|one| one.restored).map(|one| one.id)
}

/// Encodes a message, prefixed with the format version and a checksum.
pub(crate) fn encode(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[VERSION][..], &crc32c::crc32c(&message).to_le_bytes(), &message].concat()
}

/// Decodes the output of [`encode`]. Returns `None` if the bytes are damaged or have another
/// version.
pub(crate) fn decode<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    let (check, message) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let is_intact = u32::from_le_bytes(*check) == crc32c::crc32c(message);
    M::decode(message).ok().filter(|_| is_intact)
}

#[cfg(test)]
mod tests {
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    use super::*;

    #[test]
    fn last_restore_is_read_unless_the_file_is_damaged() {
        let dir = Path::new("db");
        let disk = FaultDisk::with_dir(dir);
        let env = testkit::env(&disk, &ManualClock::new(), 1);
        let resets = [(7, true), (8, false)];
        let resets = resets.map(|(id, restored)| Reset { id, restored, ..Reset::default() });
        testkit::wait(keep(&env, dir, &resets)).unwrap();

        assert_eq!(load(&env, dir), resets);
        let bytes = disk.content(&dir.join(FILE)).unwrap();
        assert_eq!(last_restore(&bytes), Some(7));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(last_restore(&damaged), None, "byte {at}");
        }
    }
}
