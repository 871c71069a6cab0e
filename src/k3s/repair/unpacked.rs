//! Maintains the directories `data/HASH`, into which each release of K3s unpacks itself.
//!
//! K3s unpacks without an fsync, assumes that an existing directory is complete, and never deletes
//! one. It unpacks a missing directory again, so these directories hold no data of value.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k3s_server_base::env::small_file;

/// K3s' own list of the unpacked files and their checksums.
const SUMS: &str = ".sha256sums";

/// K3s' own list of the unpacked links and their targets.
const LINKS: &str = ".links";

/// Our marker in a directory that was verified and synced to disk.
const VERIFIED_MARKER: &str = ".k3s-server-whole";

/// Makes K3s unpack itself, and ensures that the result is complete, synced and linked. This runs
/// at every start of K3s, and writes only at the first start of a release. Reports each repair.
pub fn ensure_unpacked(
    program: &Path,
    data_dir: Option<&Path>,
    report: &mut dyn FnMut(String),
) -> io::Result<()> {
    let Some(release) = unpack(program, data_dir)? else { return Ok(()) };
    if !release.join(VERIFIED_MARKER).exists() {
        if !is_complete(&release)? {
            report(format!("deleting {}, which is incomplete or damaged", release.display()));
            fs::remove_dir_all(&release)?;
            unpack(program, data_dir)?;
        }
        // The binary may be just as new, and on another file system.
        for path in [&release, program] {
            nix::unistd::syncfs(fs::File::open(path)?)?;
        }
        fs::write(release.join(VERIFIED_MARKER), "")?;
    }
    link(&release, report)
}

/// Verifies the installed release again, because the card may have damaged a file since the first
/// start. Returns its directory if it is damaged; the next start of K3s then unpacks it again.
pub fn mark_if_damaged(program: &Path, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let Some(release) = unpack(program, Some(data_dir))? else { return Ok(None) };
    if is_complete(&release)? {
        return Ok(None);
    }

    small_file::withdraw(&release.join(VERIFIED_MARKER))?;
    nix::unistd::syncfs(fs::File::open(&release)?)?;
    Ok(Some(release))
}

/// Runs a command that makes K3s unpack itself, and returns the directory that `K3S_DEBUG` reveals.
/// Returns `None` for a binary that needs no unpacking, such as one built from source.
fn unpack(program: &Path, data_dir: Option<&Path>) -> io::Result<Option<PathBuf>> {
    let mut start = [0; 2];
    fs::File::open(program)?.read_exact(&mut start)?;
    // An operator's wrapper script may start K3s regardless of its arguments.
    let mut command = Command::new(if start == *b"#!" { Path::new("timeout") } else { program });
    match start == *b"#!" {
        true => command.args(["--kill-after=1", "10"]).arg(program),
        false => command.arg0("k3s"),
    };
    command.args(["ctr", "--version"]).env("K3S_DEBUG", "true").stdin(Stdio::null());
    let output = command.envs(data_dir.map(|dir| ("K3S_DATA_DIR", dir))).output()?.stderr;
    let output = String::from_utf8_lossy(&output);
    let named = output.lines().find_map(|line| line.split_once("Asset dir ")?.1.split('"').next());
    Ok(named.map(PathBuf::from).filter(|release| is_release(release)))
}

fn is_complete(release: &Path) -> io::Result<bool> {
    let programs = release.join("bin");
    if !programs.join(SUMS).exists() || has_wrong_link(&programs) {
        return Ok(false);
    }
    let mut check = Command::new("sha256sum");
    check.args(["--check", "--status", SUMS]).current_dir(programs);
    Ok(check.stdin(Stdio::null()).status()?.success())
}

/// Returns whether a link is missing, or has another target than K3s' list gives it. The
/// links in `aux` are exempt, because K3s points them at the variant of iptables that it detects.
fn has_wrong_link(programs: &Path) -> bool {
    let list = fs::read_to_string(programs.join(LINKS)).unwrap_or_default();
    let links = list.lines().filter_map(|line| line.split_once(' '));
    let mut links = links.filter(|(name, _)| !name.starts_with("aux/"));
    links.any(|(name, target)| {
        !fs::read_link(programs.join(name)).is_ok_and(|found| found == Path::new(target))
    })
}

/// Points `current` and the links of the CNI plugins at this release. K3s sets them only when it
/// unpacks, so after a rollback they still point at the failed release.
fn link(release: &Path, report: &mut dyn FnMut(String)) -> io::Result<()> {
    let data = release.parent().unwrap_or(release);
    let plugins = fs::read_dir(data.join("cni")).into_iter().flatten().flatten();
    let plugins = plugins.map(|entry| (entry.path(), "bin/cni"));
    for (link, below) in plugins.chain([(data.join("current"), "")]) {
        let Ok(target) = fs::read_link(&link) else { continue };
        let theirs = target.ancestors().nth(Path::new(below).components().count());
        if theirs.is_some_and(|theirs| theirs != release && theirs.parent() == Some(data)) {
            let new = link.with_added_extension("new");
            small_file::withdraw(&new)?;
            symlink(release.join(below).components().as_path(), &new)?;
            fs::rename(new, &link)?;
            report(format!("{} points at the installed release again", link.display()));
        }
    }
    Ok(())
}

/// Deletes all releases except the last two and those from which a process still runs. A container
/// keeps the shim of the release that started it.
pub fn remove_old(data_dir: &Path) -> io::Result<()> {
    let data = data_dir.join("data");
    let linked = ["current", "previous"].map(|link| fs::canonicalize(data.join(link)));
    let running = fs::read_dir("/proc")?.flatten().map(|pid| fs::read_link(pid.path().join("exe")));
    let used: Vec<PathBuf> = linked.into_iter().chain(running).flatten().collect();
    for release in releases(&data) {
        if !used.iter().any(|path| path.starts_with(&release)) {
            tracing::info!(
                "deleting {}, which belongs to an earlier release of K3s",
                release.display()
            );
            fs::remove_dir_all(release)?;
        }
    }
    Ok(())
}

fn releases(data: &Path) -> Vec<PathBuf> {
    let entries = fs::canonicalize(data).and_then(fs::read_dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| is_release(path)).collect()
}

/// Returns whether a path is a directory whose name is a SHA-256 hash.
fn is_release(path: &Path) -> bool {
    let is_hash = |name: &OsStr| name.len() == 64 && hex::decode(name.as_encoded_bytes()).is_ok();
    path.file_name().is_some_and(is_hash) && path.symlink_metadata().is_ok_and(|it| it.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, arguments: &[&Path]) {
        assert!(
            Command::new("sh").args(["-ec", script]).args(arguments).status().unwrap().success()
        );
    }

    /// Creates a fake launcher that, like K3s, unpacks and sets the links only if the directory is
    /// missing. A shell writes the file, because another test's child process could inherit a
    /// descriptor that this process has open.
    fn launcher(dir: &Path, digit: &str) -> (PathBuf, PathBuf) {
        let (program, release) = (dir.join(digit), dir.join("data").join(digit.repeat(64)));
        let script = format!(
            "#!/bin/sh\nr={}\necho \"level=debug msg=\\\"Asset dir $r\\\"\" >&2\n\
             [ -d $r ] && exit\nmkdir -p $r/bin $r/../cni; cd $r/bin; echo runc | tee runc >cni\n\
             ln -s cni bridge; echo bridge cni >{LINKS}\n\
             sha256sum ./runc >{SUMS}; ln -sfn $r ../../current; ln -sfn $r/bin/cni ../../cni/bridge",
            release.display()
        );
        shell("printf '%s\\n' \"$1\" >\"$0\"; chmod +x \"$0\"", &[&program, Path::new(&script)]);
        (program, release)
    }

    fn unpack_and_list(program: &Path) -> Vec<String> {
        let mut reported = Vec::new();
        ensure_unpacked(program, None, &mut |what| reported.push(what)).unwrap();
        reported
    }

    #[test]
    fn release_that_a_power_cut_has_torn_is_unpacked_again() {
        let dir = tempfile::tempdir().unwrap();
        let (program, release) = launcher(dir.path(), "a");
        unpack(&program, None).unwrap();
        fs::write(release.join("bin/runc"), "").unwrap();

        assert_eq!(unpack_and_list(&program).len(), 1);
        assert_eq!(fs::read_to_string(release.join("bin/runc")).unwrap(), "runc\n");
        assert_eq!(unpack_and_list(&program), [""; 0]);
    }

    #[test]
    fn damage_after_the_first_start_is_repaired_once_it_is_marked() {
        let dir = tempfile::tempdir().unwrap();
        let (program, release) = launcher(dir.path(), "a");
        unpack_and_list(&program);

        for damage in ["echo damaged >runc", "rm bridge"] {
            shell(&format!("cd \"$0\"/bin; {damage}"), &[&release]);
            assert_eq!(unpack_and_list(&program), [""; 0], "a start reads no program");

            assert_eq!(mark_if_damaged(&program, dir.path()).unwrap().as_ref(), Some(&release));

            assert_eq!(unpack_and_list(&program).len(), 1, "{damage}");
            assert_eq!(mark_if_damaged(&program, dir.path()).unwrap(), None);
        }
    }

    #[test]
    fn link_that_k3s_points_at_a_variant_of_iptables_is_no_damage() {
        let dir = tempfile::tempdir().unwrap();
        let script = format!(
            "cd \"$0\"; mkdir aux; ln -s xtables-nft-multi aux/iptables; \
             echo aux/iptables iptables-detect.sh >{LINKS}"
        );
        shell(&script, &[dir.path()]);

        assert!(!has_wrong_link(dir.path()));
    }

    #[test]
    fn links_point_at_the_previous_release_after_a_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let [(previous, release), (failed, _)] =
            ["a", "b"].map(|digit| launcher(dir.path(), digit));
        unpack_and_list(&previous);
        unpack_and_list(&failed);

        assert_eq!(unpack_and_list(&previous).len(), 2);
        let link = |name| fs::read_link(dir.path().join("data").join(name)).unwrap();
        assert_eq!([link("cni/bridge"), link("current")], [release.join("bin/cni"), release]);
    }

    #[test]
    fn only_releases_that_are_unused_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let [old, running, previous, current] = ["a", "b", "c", "d"].map(|digit| {
            let (program, release) = launcher(dir.path(), digit);
            unpack_and_list(&program);
            release
        });
        symlink(&previous, data.join("previous")).unwrap();
        shell("cp /bin/cat \"$0\"", &[&running.join("bin")]);
        let mut shim = Command::new(running.join("bin/cat")).stdin(Stdio::piped()).spawn().unwrap();

        remove_old(dir.path()).unwrap();
        shim.wait().unwrap();

        let stay = [old, running, previous, current, data.join("cni")].map(|path| path.exists());
        assert_eq!(stay, [false, true, true, true, true]);
    }
}
