//! Supports a `db-dir`, a `data-dir` or the directory of the volumes on a separate disk.
//!
//! A USB disk is usually mounted with `nofail`, so the board also boots without it. The mount point
//! is then a directory on the SD card, which is empty or holds an outdated copy. Neither the
//! datastore nor K3s may start there.
//!
//! `RequiresMountsFor=` would prevent that too, but systemd does not retry a unit whose dependency
//! has failed, so a disk that appears late would leave the board down.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::server_file;
use crate::service::effective::EffectiveConfig;
use k3s_server_base::env::{Clock, host, kept_file, small_file};
use k3s_server_base::fix_steps::quoted_path;
use k3s_server_base::hardware::{self, Mount};
use k3s_server_cluster::client::block_on;
use k3s_server_settings::config::Config;
use k3s_server_settings::config::keys::{DEFAULT_DATA_DIR, DEFAULT_DB_DIR};

/// The mount points that held the data directories at the last start, one per line. This record
/// covers disks that a script mounts.
pub(crate) const MOUNT_RECORD: &str = "/etc/k3s/.mounts";

/// The record of the directory in which this board's datastore last ran.
pub const DATASTORE_RECORD: &str = "/etc/k3s/.datastore";

/// The name of the datastore's directory inside a `data-dir` that is on a separate disk.
pub const DATASTORE_DIRECTORY: &str = "datastore";

/// The name of the directory with the copies of volumes inside such a `data-dir`.
pub const VOLUME_COPIES_DIRECTORY: &str = "volume-copies";

/// The time for which one start attempt waits. The units retry, and the boot can finish meanwhile.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The kernel's limit for the number of symbolic links in one path.
const LINKS_MAX: u8 = 40;

/// The types of file systems whose directory entries the kernel caches until they change. A lookup
/// in any other type may wait for a server.
const LOCAL: [&str; 11] =
    ["ext4", "ext3", "xfs", "btrfs", "f2fs", "zfs", "exfat", "ntfs3", "vfat", "tmpfs", "overlay"];

/// A data directory whose disk is not mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingDisk {
    directory: PathBuf,
    mount_point: PathBuf,
}

impl fmt::Display for MissingDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directory = self.directory.display();
        let mount_point = self.mount_point.display();
        write!(f, "the disk that holds {directory} is not mounted at {mount_point}")
    }
}

impl MissingDisk {
    /// Returns the place at which the disk should be mounted.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Returns the advice for the operator.
    pub fn fix(&self) -> String {
        format!(
            "connect the disk and run `mount {}`; the services then start by themselves. If the \
             disk is gone for good, remove it from /etc/fstab and delete {MOUNT_RECORD}",
            quoted_path(&self.mount_point)
        )
    }
}

/// The mount points of this host, by how they are known.
#[derive(Debug, Default)]
struct MountPoints {
    /// The mount points in `/etc/fstab` and in the administrator's mount units.
    declared: BTreeSet<PathBuf>,
    /// The mount points in [`MOUNT_RECORD`].
    recorded: BTreeSet<PathBuf>,
    /// Whether [`MOUNT_RECORD`] exists and cannot be used, so that its mount points are unknown.
    is_record_lost: bool,
    /// The mount points at which a file system is mounted now.
    mounted: BTreeSet<PathBuf>,
}

impl MountPoints {
    fn of_host() -> Self {
        // A comment in another encoding must not hide the entries.
        let read = |path: &Path| String::from_utf8_lossy_owned(fs::read(path).unwrap_or_default());
        let mut declared = fstab_mount_points(&read(Path::new("/etc/fstab")));
        let units = fs::read_dir("/etc/systemd/system").into_iter().flatten().flatten();
        let units = units.map(|entry| entry.path());
        for unit in units.filter(|path| path.extension() == Some("mount".as_ref())) {
            let text = read(&unit);
            let points = text.lines().filter_map(|line| line.trim().strip_prefix("Where="));
            declared.extend(points.map(PathBuf::from));
        }

        let record = kept_file::read(&*host::env().disk, Path::new(MOUNT_RECORD), kept_file::lines);
        let is_record_lost = matches!(record, kept_file::Content::Unusable(_));
        let mounts = hardware::host_mounts();
        Self {
            is_record_lost,
            declared: declared.iter().map(|point| resolve_local(&mounts, point)).collect(),
            recorded: record.hint().unwrap_or_default().lines().map(PathBuf::from).collect(),
            // An automount point has an `autofs` entry even while its disk is absent.
            mounted: mounts
                .into_iter()
                .filter(|it| it.kind != "autofs")
                .map(|it| it.point)
                .collect(),
        }
    }

    /// Returns the mount point above `directory` that should be mounted and is not.
    ///
    /// A mount point that is only recorded counts while the directory has no new files. An operator
    /// who has moved the data back to the card therefore needs no further step.
    fn unmounted_above(&self, directory: &Path, is_unused: bool) -> Option<&Path> {
        let expected = self.declared.iter().chain(self.recorded.iter().filter(|_| is_unused));
        let mut above = expected.filter(|point| is_separate_mount_of(point, directory));
        above.find(|point| !self.mounted.contains(*point)).map(PathBuf::as_path)
    }

    /// Returns the mount point that a lost record has probably named for `directory`: an empty
    /// directory on the card, at or above a place that should have data.
    fn presumed_above<'a>(&self, directory: &'a Path) -> Option<&'a Path> {
        let is_on_disk = self.mounted.iter().any(|point| is_separate_mount_of(point, directory));
        if !self.is_record_lost || is_on_disk {
            return None;
        }

        let nearest = directory.ancestors().find(|path| path.exists())?;
        // These are also empty on a worker, and on a board without volumes.
        let may_be_empty = nearest == Path::new(DEFAULT_DB_DIR)
            || nearest.starts_with(Path::new(DEFAULT_DATA_DIR).join("storage"));
        let is_empty = fs::read_dir(nearest).is_ok_and(|mut entries| entries.next().is_none());
        if is_empty && !may_be_empty { Some(nearest) } else { None }
    }
}

fn is_separate_mount_of(point: &Path, directory: &Path) -> bool {
    point.parent().is_some() && directory.starts_with(point)
}

/// Returns the mount point and the options of each entry in `/etc/fstab`.
pub fn fstab_entries(fstab: &str) -> impl Iterator<Item = (PathBuf, Vec<&str>)> {
    fstab.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let source = fields.next()?;
        let point = fields.next()?;
        let options = fields.nth(1).unwrap_or_default().split(',').collect();
        (!source.starts_with('#') && point.starts_with('/'))
            .then(|| (PathBuf::from(point.replace("\\040", " ")), options))
    })
}

/// Returns the mount points that systemd mounts at boot or on first access.
fn fstab_mount_points(fstab: &str) -> BTreeSet<PathBuf> {
    let is_automatic =
        |options: &[&str]| !options.contains(&"noauto") || options.contains(&"x-systemd.automount");
    fstab_entries(fstab).filter(|(_, options)| is_automatic(options)).map(|it| it.0).collect()
}

/// Returns whether a lookup in a mount never waits for another host.
pub fn is_local(mount: &Mount) -> bool {
    LOCAL.contains(&&*mount.kind)
}

/// Returns the mount that holds a path without symbolic links.
pub fn mount_of<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len())
}

/// Follows the symbolic links in a path. Unlike [`fs::canonicalize`], this also follows a link
/// whose target is missing, such as a link to a disk that is not mounted.
pub fn resolve(path: &Path) -> PathBuf {
    follow(&[], path, &mut { LINKS_MAX })
}

/// Works like [`resolve`], but looks up nothing on a NAS, which may hang.
pub fn resolve_local(mounts: &[Mount], path: &Path) -> PathBuf {
    follow(mounts, path, &mut { LINKS_MAX })
}

fn follow(mounts: &[Mount], path: &Path, links_left: &mut u8) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }
        resolved.push(component);
        if 0 < *links_left
            && mount_of(mounts, &resolved)
                .is_none_or(|it| is_local(it) || it.point.parent().is_none())
            && let Ok(target) = fs::read_link(&resolved)
        {
            *links_left -= 1;
            resolved.pop();
            resolved = follow(mounts, &resolved.join(target), links_left);
        }
    }
    resolved
}

/// Returns whether an entry of a directory was created or changed since a file was. Older entries
/// below a recorded mount point are the originals from which the disk got its copy.
fn has_entry_since(directory: &Path, file: &Path) -> bool {
    let changed = |found: fs::Metadata| (found.ctime(), found.ctime_nsec());
    let since = fs::metadata(file).ok().map(changed);
    let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.any(|entry| since <= entry.metadata().ok().map(changed))
}

/// Returns the first of these directories whose disk is not mounted.
pub fn find_missing(directories: &[&Path]) -> Option<MissingDisk> {
    directories.iter().find_map(|&directory| {
        // Reading the directory also triggers an automount.
        let is_unused = !has_entry_since(directory, Path::new(MOUNT_RECORD));
        let points = MountPoints::of_host();
        let resolved = resolve(directory);
        let known = points.unmounted_above(&resolved, is_unused);
        let mount_point = known.or_else(|| points.presumed_above(&resolved))?.to_owned();
        Some(MissingDisk { directory: directory.to_owned(), mount_point })
    })
}

/// Waits a short time for the disks of these directories. Returns a disk that is still missing.
pub fn wait_until_mounted(clock: &dyn Clock, directories: &[&Path]) -> Result<(), MissingDisk> {
    let deadline = clock.now() + MOUNT_TIMEOUT;
    loop {
        match find_missing(directories) {
            None => return Ok(()),
            Some(missing) if deadline <= clock.now() => return Err(missing),
            Some(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Returns the directories without which K3s must not start: its `data-dir`, and the directory in
/// which local-path creates volumes. Without the latter, pods would write new data to the card.
pub fn directories_of_k3s(config: &Config, effective: &EffectiveConfig) -> [PathBuf; 2] {
    const KEY: &str = "default-local-storage-path";
    let data_dir = effective.with_data_dir(config).data_dir.clone();
    let ours = config.settings().one(KEY).filter(|_| !effective.is_argument(KEY));
    let named = ours.or_else(|| effective.all.one(KEY)).map(|item| PathBuf::from(&item.text));
    let storage = named.unwrap_or_else(|| data_dir.join("storage"));
    [data_dir, storage]
}

/// Records the mount points that hold the data directories and the backups now.
pub fn record_mounts(config: &Config, effective: &EffectiveConfig) -> io::Result<()> {
    let MountPoints { recorded, is_record_lost, mounted, .. } = MountPoints::of_host();
    let of_k3s = directories_of_k3s(config, effective);
    let mut directories: Vec<_> =
        of_k3s.iter().chain([&config.db_dir]).map(|it| resolve(it)).collect();

    // A recorded disk stays in the record while it is absent and the directory is still unused.
    let mut points = mounted;
    points.extend(of_k3s.iter().filter_map(|dir| Some(find_missing(&[dir])?.mount_point)));

    // The backup directory is not accessed, because its disk may hang.
    if let Some(backups) = &config.backups.dir {
        points
            .extend(recorded.iter().filter(|point| is_separate_mount_of(point, backups)).cloned());
        directories.push(backups.clone());
    }

    points.retain(|point| directories.iter().any(|dir| is_separate_mount_of(point, dir)));
    if points == recorded && !is_record_lost {
        return Ok(());
    }
    // An empty record could not be told from a damaged one.
    if points.is_empty() {
        return small_file::withdraw(Path::new(MOUNT_RECORD)).map(drop);
    }

    let text: String = points.iter().map(|point| format!("{}\n", point.display())).collect();
    let disk = host::env().disk;
    let record = Path::new(MOUNT_RECORD);
    let make_readable = |new: &Path| fs::set_permissions(new, fs::Permissions::from_mode(0o644));
    block_on(small_file::replace_with(&*disk, record, text.as_bytes(), make_readable))?
}

/// Returns the file system of a path, or of its nearest parent that exists.
fn device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| Some(fs::metadata(path).ok()?.dev()))
}

/// Returns the `db-dir` on the disk that the operator has chosen for K3s' own datastore, or `None`
/// if the default applies. That disk may be mounted or linked anywhere above the datastore.
pub(crate) fn db_dir_on_disk_of_k3s(data_dir: &Path) -> Option<PathBuf> {
    // An import renames `etcd`, and must get the same result when it resumes.
    let names = ["db/etcd", "db/etcd.before-k3s-server", "db/state.db", "db", ""];
    let mut paths = names.iter().map(|name| resolve(&server_file(data_dir, name)));
    let found = paths.find(|path| path.exists());
    // On an overlay, only directories have the device number of their file system.
    let found = found.and_then(|path| path.ancestors().find(|it| it.is_dir()).map(Path::to_owned));
    let Some(found) = found.filter(|path| device(path) != device(data_dir)) else {
        return db_dir_beside(data_dir);
    };
    let root = device(Path::new("/"));
    let mount_point = found.ancestors().take_while(|path| device(path) == device(&found)).last()?;
    (device(&found) != root && device(Path::new(DEFAULT_DB_DIR)) == root)
        .then(|| mount_point.join("k3s-server-datastore"))
}

/// Returns the `db-dir` for a server whose `data-dir` the operator has moved to another disk.
fn db_dir_beside(data_dir: &Path) -> Option<PathBuf> {
    let resolved = resolve(data_dir);
    let root = device(Path::new("/"));
    let declared = MountPoints::of_host().declared;
    let is_moved = resolved != Path::new(DEFAULT_DATA_DIR)
        || declared.iter().any(|point| is_separate_mount_of(point, &resolved));
    // A disk that is mounted at the default `db-dir` is the operator's choice for the datastore.
    let is_elsewhere = device(&resolved) != root && device(Path::new(DEFAULT_DB_DIR)) == root;
    (data_dir.is_absolute() && is_moved && is_elsewhere).then(|| resolved.join(DATASTORE_DIRECTORY))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn paths(texts: &[&str]) -> BTreeSet<PathBuf> {
        texts.iter().map(PathBuf::from).collect()
    }

    #[test]
    fn fstab_yields_the_mount_points_that_are_mounted_automatically() {
        let fstab = "# /dev/sdz1 /comment ext4 defaults\n\
                     #/dev/sdz1 /disabled ext4 defaults\n\
                     LABEL=ssd\t/mnt/my\\040ssd  ext4 nofail,noatime 0 2\n\
                     /dev/sdb1 /mnt/manual ext4 noauto 0 0\n\
                     /dev/sdc1 /mnt/lazy ext4 noauto,x-systemd.automount\n\
                     /swapfile none swap sw 0 0\n\
                     /dev/sdd1 /mnt/short\n\n";
        assert_eq!(fstab_mount_points(fstab), paths(&["/mnt/my ssd", "/mnt/lazy", "/mnt/short"]));
    }

    #[test]
    fn disk_is_missing_if_an_expected_mount_point_above_the_directory_is_not_mounted() {
        let points = MountPoints {
            declared: paths(&["/", "/mnt/ssd", "/mnt/usb", "/mnt/usb/inner"]),
            recorded: paths(&["/media/script"]),
            is_record_lost: false,
            mounted: paths(&["/mnt/usb"]),
        };
        for (directory, is_empty, expected) in [
            ("/var/lib/k3s-server", true, None),
            ("/mnt/ssd/k3s", true, Some("/mnt/ssd")),
            ("/mnt/ssd", true, Some("/mnt/ssd")),
            // The files below the mount point are an outdated copy.
            ("/mnt/ssd/k3s", false, Some("/mnt/ssd")),
            ("/mnt/ssd2/k3s", true, None),
            ("/mnt/usb/k3s", true, None),
            ("/mnt/usb/inner/k3s", true, Some("/mnt/usb/inner")),
            ("/media/script/k3s", true, Some("/media/script")),
            ("/media/script/k3s", false, None),
        ] {
            let found = points.unmounted_above(Path::new(directory), is_empty);
            assert_eq!(found, expected.map(Path::new), "{directory}, empty: {is_empty}");
        }
    }

    #[test]
    fn only_files_that_were_copied_after_the_record_show_a_move_back_to_the_card() {
        let top = tempfile::tempdir().unwrap();
        let [directory, record] = ["db", "record"].map(|name| top.path().join(name));
        fs::create_dir(&directory).unwrap();
        assert!(!has_entry_since(&directory, &record));
        fs::write(directory.join("original"), "").unwrap();
        // A file's times advance only with the kernel's tick.
        while has_entry_since(&directory, &record) {
            fs::write(&record, "/mnt/ssd").unwrap();
        }
        fs::write(directory.join("copied back"), "").unwrap();
        assert!(has_entry_since(&directory, &record));
    }

    #[test]
    fn k3s_needs_the_directory_of_its_volumes_wherever_that_is_configured() {
        use crate::generated_config::settings::tests::config;
        use crate::service::effective::tests::Board;
        let (ours, theirs) =
            ("default-local-storage-path: /a\n", "default-local-storage-path: /b\n");
        for (our_file, their_file, expected) in [
            ("data-dir: /srv/k3s\n", "", "/srv/k3s/storage"),
            ("", theirs, "/b"),
            (ours, theirs, "/a"),
        ] {
            let effective = Board::new(&[("k3s/config.yaml", their_file)]).read();
            let [_, storage] = directories_of_k3s(&config(our_file, &[]), &effective);
            assert_eq!(storage, Path::new(expected));
        }
    }

    #[test]
    fn links_are_followed_to_a_missing_target_and_a_loop_ends() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        fs::create_dir(root.join("lib")).unwrap();
        symlink("../ssd/k3s", root.join("lib/rancher")).unwrap();
        symlink("loop", root.join("loop")).unwrap();

        assert_eq!(resolve(&root.join("lib/rancher/data")), root.join("ssd/k3s/data"));
        assert_eq!(resolve(&root.join("loop/data")), root.join("loop/data"));
    }

    #[test]
    fn empty_directory_counts_as_a_mount_point_only_while_the_record_is_lost() {
        let point = tempfile::tempdir().unwrap();
        let directory = point.path().join("k3s");
        assert_eq!(MountPoints::default().presumed_above(&directory), None);

        let mut points = MountPoints { is_record_lost: true, ..MountPoints::default() };
        assert_eq!(points.presumed_above(&directory), Some(point.path()));

        points.mounted.insert(point.path().to_owned());
        assert_eq!(points.presumed_above(&directory), None);

        points.mounted.clear();
        fs::create_dir_all(directory.join("agent")).unwrap();
        assert_eq!(points.presumed_above(&directory), None);
    }
}
