//! Detects a directory that is stored in memory, and therefore does not survive a reboot.
//!
//! Besides tmpfs, this covers the overlay that raspi-config's "Overlay File System" option and
//! `overlayroot` put over the root file system.

use std::path::Path;

use nix::sys::statvfs::statvfs;

use super::mount::{self, Mount};

/// The default size of a tmpfs is half of the memory, rounded to pages of up to 64 KiB.
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// Returns whether `directory` is stored in memory. The directory need not exist yet.
pub fn is_volatile(directory: &Path) -> bool {
    // The tests keep their servers' data in the temporary directory, which may be a tmpfs.
    if cfg!(feature = "testkit") && directory.starts_with(std::env::temp_dir()) {
        return false;
    }
    let root = Path::new("/");
    let size =
        |mount: &Mount| statvfs(&mount.point).ok().map(|it| it.blocks() * it.fragment_size());
    let Some(found) = mount::of(root, directory) else { return false };
    is_volatile_mount(&found, &mount::all(root, "self"), &size, super::memory_bytes(root))
}

fn is_in_memory(mount: &Mount) -> bool {
    matches!(mount.kind.as_str(), "tmpfs" | "ramfs") || mount.source.starts_with("/dev/zram")
}

/// Returns whether a mount is stored in memory, either itself or through an overlay.
///
/// The path of an overlay's upper directory is that of the mount namespace that created it, such as
/// the initramfs or a container's host. An overlay reports the size of its upper file system, so
/// the size confirms which file system that is.
fn is_volatile_mount(
    mount: &Mount,
    all: &[Mount],
    size: &dyn Fn(&Mount) -> Option<u64>,
    memory_bytes: Option<u64>,
) -> bool {
    if mount.kind != "overlay" {
        return is_in_memory(mount);
    }
    let upper = mount.options.iter().find_map(|option| option.strip_prefix("upperdir="));
    let Some((upper, bytes)) = upper.map(Path::new).zip(size(mount)) else { return false };
    let is_upper = |other: &Mount| upper.starts_with(&other.point) && size(other) == Some(bytes);
    mount.has("volatile")
        || mount.has("fsync=volatile")
        || all.iter().any(|other| is_in_memory(other) && is_upper(other))
        || memory_bytes.is_some_and(|memory| bytes.abs_diff(memory / 2) <= PAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn mount(source: &str, point: &str, kind: &str, options: &str) -> Mount {
        let options = options.split(',').map(str::to_owned).collect();
        Mount { source: source.into(), point: point.into(), kind: kind.into(), options }
    }

    #[test]
    fn memory_file_systems_and_overlays_on_them_are_volatile() {
        let tmpfs = [mount("rw", "/media/root-rw", "tmpfs", ""), mount("tmp", "/tmp", "tmpfs", "")];
        let overlay = |options| mount("overlay", "/", "overlay", options);
        for (case, found, bytes, expected) in [
            ("card", mount("/dev/mmcblk0p2", "/", "ext4", "rw"), 2 * GIB, false),
            ("tmpfs", mount("tmpfs", "/var/lib", "tmpfs", "rw"), GIB, true),
            ("zram", mount("/dev/zram1", "/var/lib", "ext4", "rw"), GIB, true),
            ("overlayroot", overlay("upperdir=/media/root-rw/overlay"), GIB, true),
            ("tmpfs of the initramfs", overlay("upperdir=/upper/data"), 2 * GIB, true),
            ("overlay without fsync", overlay("upperdir=/srv/upper,volatile"), 64 * GIB, true),
            ("container on a disk", overlay("upperdir=/tmp/host/upper"), 64 * GIB, false),
        ] {
            let size = |mount: &Mount| Some(if *mount == found { bytes } else { GIB });
            assert_eq!(is_volatile_mount(&found, &tmpfs, &size, Some(4 * GIB)), expected, "{case}");
        }
    }
}
