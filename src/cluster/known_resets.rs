//! Keeps the resets and restores that a server's data has gone through in a file beside that data.
//!
//! The replicated state has the record that counts. The file is for two readers that cannot open
//! the state: a restore on a damaged card, and the hand-over to K3s, which runs as root.
//!
//! # Format
//!
//! Version 1: that byte, a CRC-32C of the rest, and the message `Resets`.

use std::io;
use std::path::Path;

use k3s_server_base::env::{Env, small_file};
use k3s_server_base::proto::node::{Reset, Resets};
use prost::Message;

/// Name of the file in the data directory.
pub const FILE: &str = "resets";

/// Has another number each time that this server yields to another side: for K3s that is a restore.
pub const YIELDED: &str = "yielded";

const VERSION: u8 = 1;

/// Writes the file, unless it says this already. Data without a reset has none.
pub async fn keep(env: &Env, dir: &Path, resets: &[Reset]) -> io::Result<()> {
    let mut all = resets.to_vec();
    for (age, one) in all.iter_mut().rev().enumerate() {
        one.token.clear();
        // The newest names every server that is still missed.
        if 0 < age {
            one.left.clear();
        }
    }
    if all == load(env, dir) {
        return Ok(());
    } else if all.is_empty() {
        return small_file::remove(&*env.disk, &dir.join(FILE));
    }
    let message = Resets { all }.encode_to_vec();
    let bytes = [&[VERSION][..], &crc32c::crc32c(&message).to_le_bytes(), &message].concat();
    small_file::replace(env, &dir.join(FILE), &bytes).await
}

/// Notes that this server yields.
pub async fn note_yield(env: &Env, dir: &Path) -> io::Result<()> {
    let number = format!("{:016x}\n", env.entropy.next_u64());
    small_file::replace(env, &dir.join(YIELDED), number.as_bytes()).await
}

/// What the file says; nothing, if it cannot be read.
pub fn load(env: &Env, dir: &Path) -> Vec<Reset> {
    let bytes = small_file::read(&*env.disk, &dir.join(FILE)).ok().flatten();
    bytes.and_then(|bytes| parse(&bytes)).unwrap_or_default()
}

/// The number of the newest restore in the bytes of the file.
pub fn last_restore(bytes: &[u8]) -> Option<u64> {
    parse(bytes)?.iter().rfind(|one| one.restored).map(|one| one.id)
}

fn parse(bytes: &[u8]) -> Option<Vec<Reset>> {
    let (check, message) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let is_whole = u32::from_le_bytes(*check) == crc32c::crc32c(message);
    Some(Resets::decode(message).ok().filter(|_| is_whole)?.all)
}

#[cfg(test)]
mod tests {
    use k3s_server_base::testkit::{self, FaultDisk, ManualClock};

    use super::*;

    #[test]
    fn file_names_the_last_restore_and_damage_names_none() {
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
