//! Checks the free space before an upgrade changes anything. apt checks only that its downloads
//! fit, and K3s unpacks itself only after the previous one has stopped.

use std::path::Path;

use k3s_server_base::env::Env;

/// The space for an unpacked kernel with its initramfs, or for a K3s with its unpacked programs.
const UNPACKED_MIB: u64 = 512;

const K3S_BINARY_MIB: u64 = 128;

/// The space by which the files of the boot partition may grow. They are replaced, not added.
const BOOT_MIB: u64 = 16;

pub(super) fn check_for_packages(env: &Env) -> Result<(), String> {
    check(env, Path::new("/usr"), UNPACKED_MIB)?;
    check(env, Path::new("/var"), UNPACKED_MIB)?;
    check(env, Path::new("/boot"), BOOT_MIB)?;
    check(env, Path::new("/boot/firmware"), BOOT_MIB)
}

pub(super) fn check_for_k3s(env: &Env, binary: &Path, data_dir: &Path) -> Result<(), String> {
    check(env, data_dir, UNPACKED_MIB)?;
    check(env, binary, K3S_BINARY_MIB)
}

/// Checks one file system. A path that this board lacks, or cannot measure, stops no upgrade.
fn check(env: &Env, path: &Path, needed_mib: u64) -> Result<(), String> {
    let Ok(free_bytes) = env.disk.free_bytes(path) else { return Ok(()) };
    let free_mib = free_bytes >> 20;
    if free_mib >= needed_mib {
        return Ok(());
    }

    Err(format!(
        "the file system of {} has {free_mib} MiB free, but an upgrade needs {needed_mib} MiB; \
         delete files there",
        path.display()
    ))
}
