//! Checks whether a user account may access a file, and builds the commands that grant access.
//!
//! `check` is often run as root, which can read everything, on behalf of a service with its own
//! account.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::fix_steps::quoted_path;
use nix::unistd::{Gid, Group, Uid, User, setgid, setgroups, setuid};

/// The lowest UID of a regular user on every distribution that K3s supports.
const FIRST_REGULAR_UID: u32 = 1000;

/// The access that an account has to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The account can read the file.
    Reads,
    /// The account can see that the file exists, but cannot read it.
    Closed,
    /// The account cannot enter one of the file's parent directories.
    Hidden,
}

/// A user account on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The user name.
    pub name: String,
    /// The name of the primary group.
    pub group: String,
    user: Uid,
    group_id: Gid,
}

impl Account {
    /// Looks up an account by its user name.
    pub fn named(name: &str) -> Option<Self> {
        User::from_name(name).ok().flatten().map(Self::of)
    }

    /// Returns the account that owns a file or directory.
    pub fn owner(path: &Path) -> Option<Self> {
        let owner = std::fs::metadata(path).ok()?.uid();
        User::from_uid(Uid::from_raw(owner)).ok().flatten().map(Self::of)
    }

    fn of(user: User) -> Self {
        let group = Group::from_gid(user.gid).ok().flatten();
        let group = group.map_or_else(|| user.gid.to_string(), |group| group.name);
        Self { name: user.name, group, user: user.uid, group_id: user.gid }
    }

    /// Returns whether the account is root or the one that runs this process.
    pub fn is_own(&self) -> bool {
        self.user.is_root() || self.user == Uid::effective()
    }

    /// Returns whether the account owns the file.
    pub fn owns(&self, path: &Path) -> bool {
        std::fs::metadata(path).is_ok_and(|file| file.uid() == self.user.as_raw())
    }

    /// Returns the account's access to a file, or `None` if the file does not exist or this process
    /// is not root.
    pub fn access(&self, path: &Path) -> Option<Access> {
        std::fs::metadata(path).ok()?;
        if !Uid::effective().is_root() {
            return None;
        }
        Some(if self.test(path, "-r")? {
            Access::Reads
        } else if self.test(path, "-e")? {
            Access::Closed
        } else {
            Access::Hidden
        })
    }

    /// Returns whether the account can create files in a directory, or `None` if this process is
    /// not root.
    pub fn writes_in(&self, directory: &Path) -> Option<bool> {
        // Looking up `.` also checks the permission to enter the directory.
        self.test(&directory.join("."), "-w").filter(|_| Uid::effective().is_root())
    }

    /// Runs `test` as the account, so that the kernel also applies access control lists.
    fn test(&self, path: &Path, what: &str) -> Option<bool> {
        let mut test = Command::new("test");
        test.arg(what).arg(path).uid(self.user.as_raw()).gid(self.group_id.as_raw());
        test.current_dir("/").status().ok().map(|status| status.success())
    }

    /// Returns the commands that give only this account access to a file that root owns.
    pub fn admission(&self, path: &Path, mode: &str) -> String {
        let path = quoted_path(path);
        format!("chgrp {} {path} && chmod {mode} {path}", self.group)
    }
}

/// Switches to the user that owns a directory, if this process is root and the owner is not.
/// Otherwise root would leave files there that the server cannot read, and could be misled by links
/// that the server's user has placed.
pub fn become_owner(of: &Path) -> io::Result<()> {
    let owner = match std::fs::metadata(of) {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !Uid::effective().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let group = Gid::from_raw(owner.gid());
    setgroups(&[group])?;
    setgid(group)?;
    Ok(setuid(Uid::from_raw(owner.uid()))?)
}

/// Returns the fix for a file that this process may not read: a service account needs permission,
/// and a regular user should use `sudo`.
pub fn fix_to_read(path: &Path) -> String {
    fix(path, "640")
}

/// Returns the fix for a directory that this process may not enter. See [`fix_to_read`].
pub fn fix_to_enter(path: &Path) -> String {
    fix(path, "750")
}

fn fix(path: &Path, mode: &str) -> String {
    let own = User::from_uid(Uid::effective()).ok().flatten().map(Account::of);
    match own {
        Some(own) if own.user.as_raw() < FIRST_REGULAR_UID => {
            format!("run `{}`", own.admission(path, mode))
        }
        Some(_) | None => "run this with `sudo`".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn file_access_is_known_only_to_root() {
        let access = Account::named("root").unwrap().access(Path::new("/"));
        assert_eq!(access, Uid::effective().is_root().then_some(Access::Reads));
    }

    #[test]
    #[ignore = "needs root: make test-system"]
    fn root_can_check_the_file_access_of_another_account() {
        assert!(Uid::effective().is_root(), "this test needs root");
        let nobody = Account::named("nobody").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        let access = |directory: u32, mode: u32| {
            fs::set_permissions(dir.path(), Permissions::from_mode(directory)).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            nobody.access(&file)
        };
        assert_eq!(access(0o755, 0o644), Some(Access::Reads));
        assert_eq!(access(0o755, 0o600), Some(Access::Closed));
        assert_eq!(access(0o700, 0o644), Some(Access::Hidden));
        assert_eq!(nobody.access(&dir.path().join("nothing")), None);
        assert!(Account::owner(&file).unwrap().is_own() && !nobody.is_own());
    }
}
