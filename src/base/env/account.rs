//! User accounts of this host: whether one may read a file, and the commands that grant it access.
//!
//! `check` is often run as root, who reads everything, for a service that has an account of its
//! own.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::unistd::{Gid, Group, Uid, User, setgid, setgroups, setuid};

/// Accounts of people begin here, on every distribution that K3s runs on.
const FIRST_PERSON: u32 = 1000;

/// What an account can do with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read it.
    Reads,
    /// Only see that it is there.
    Closed,
    /// Not even that: a directory on the way is closed.
    Hidden,
}

/// One account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Its name.
    pub name: String,
    /// Its group's name.
    pub group: String,
    user: Uid,
    group_id: Gid,
}

impl Account {
    /// By its name, if there is one.
    pub fn named(name: &str) -> Option<Self> {
        User::from_name(name).ok().flatten().map(Self::of)
    }

    /// The account that owns this file or directory.
    pub fn owner(path: &Path) -> Option<Self> {
        let owner = std::fs::metadata(path).ok()?.uid();
        User::from_uid(Uid::from_raw(owner)).ok().flatten().map(Self::of)
    }

    fn of(user: User) -> Self {
        let group = Group::from_gid(user.gid).ok().flatten();
        let group = group.map_or_else(|| user.gid.to_string(), |group| group.name);
        Self { name: user.name, group, user: user.uid, group_id: user.gid }
    }

    /// Whether it is the one that runs this process, or reads as much.
    pub fn is_own(&self) -> bool {
        self.user.is_root() || self.user == Uid::effective()
    }

    /// Whether the file is its own.
    pub fn owns(&self, path: &Path) -> bool {
        std::fs::metadata(path).is_ok_and(|file| file.uid() == self.user.as_raw())
    }

    /// What it can do with the file. `None`: the file is not there, or this process may not find
    /// out.
    pub fn access(&self, path: &Path) -> Option<Access> {
        std::fs::metadata(path).ok()?;
        if !Uid::effective().is_root() {
            return None;
        }
        Some(if self.finds(path, "-r")? {
            Access::Reads
        } else if self.finds(path, "-e")? {
            Access::Closed
        } else {
            Access::Hidden
        })
    }

    /// Whether it can make files in a directory. `None`: this process may not find out.
    pub fn writes_in(&self, directory: &Path) -> Option<bool> {
        // Looking up `.` in it needs the right to enter.
        self.finds(&directory.join("."), "-w").filter(|_| Uid::effective().is_root())
    }

    /// Asks the kernel, in a process of that account: it knows access lists, too.
    fn finds(&self, path: &Path, what: &str) -> Option<bool> {
        let mut test = Command::new("test");
        test.arg(what).arg(path).uid(self.user.as_raw()).gid(self.group_id.as_raw());
        test.current_dir("/").status().ok().map(|status| status.success())
    }

    /// The commands that give this account, and no other, access to a file of root's.
    pub fn admission(&self, path: &Path, mode: &str) -> String {
        let path = path.display();
        format!("chgrp {} {path} && chmod {mode} {path}", self.group)
    }
}

/// Goes on as the owner of a directory, if that is not root and this process is. What a command of
/// root's leaves there the server could not read, and its user could lead root astray there.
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

/// What to do when this process may not read a file: a service needs the right to, a person is root
/// when it counts.
pub fn remedy_to_read(path: &Path) -> String {
    remedy(path, "640")
}

/// The same for a directory.
pub fn remedy_to_enter(path: &Path) -> String {
    remedy(path, "750")
}

fn remedy(path: &Path, mode: &str) -> String {
    let own = User::from_uid(Uid::effective()).ok().flatten().map(Account::of);
    match own {
        Some(own) if own.user.as_raw() < FIRST_PERSON => {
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
    fn root_learns_what_another_account_may_read() {
        let Some(nobody) = Account::named("nobody") else { return };
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        let access = |directory: u32, mode: u32| {
            fs::set_permissions(dir.path(), Permissions::from_mode(directory)).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            nobody.access(&file)
        };
        if !Uid::effective().is_root() {
            assert_eq!(access(0o755, 0o644), None);
            return;
        }
        assert_eq!(access(0o755, 0o644), Some(Access::Reads));
        assert_eq!(access(0o755, 0o600), Some(Access::Closed));
        assert_eq!(access(0o700, 0o644), Some(Access::Hidden));
        assert_eq!(nobody.access(&dir.path().join("nothing")), None);
        assert!(Account::owner(&file).unwrap().is_own() && !nobody.is_own());
    }
}
