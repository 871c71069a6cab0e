//! Fuzzes the reader of etcd's bbolt files, which import and restore use.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use k3s_server::env::{Disk, Open};
use k3s_server::etcd_file::bolt::{BoltReadError, BoltReader, FileWriter, PageLayout};
use k3s_server::testkit::FaultDisk;

pub fn seeds() -> Vec<Vec<u8>> {
    let file = |keys: u64, value_bytes: usize| {
        let fill = |file: &mut FileWriter<'_>| {
            file.bucket("empty", |_| Ok(()))?;
            file.bucket("key", |bucket| {
                (0..keys).try_for_each(|n| bucket.put(&n.to_be_bytes(), &vec![7; value_bytes]))
            })
        };
        let plan = PageLayout::measure(fill).unwrap();
        let mut out = Vec::new();
        plan.write(&mut out, fill).unwrap();
        out
    };
    vec![file(0, 0), file(3, 10), file(200, 40), file(2, 9_000)]
}

/// Reads every bucket of the file. Errors are acceptable.
pub fn run(input: &[u8]) {
    drop(walk(input));
}

fn walk(input: &[u8]) -> Result<(), BoltReadError> {
    let path = Path::new("db");
    let disk = FaultDisk::with_files(&[(PathBuf::from(path), input.to_vec())].into());
    let file = disk.open(path, Open::Read).expect("the file was just created");
    let reader = BoltReader::open(file)?;
    for name in reader.bucket_names()? {
        let Some(bucket) = reader.bucket(&String::from_utf8_lossy(&name))? else { continue };
        let (mut cursor, mut last) = (bucket.cursor(), Bytes::new());
        while let Some((key, _)) = cursor.next()? {
            assert!(last.is_empty() || last < key, "the reader returned keys out of order");
            last = key;
        }
    }
    Ok(())
}
