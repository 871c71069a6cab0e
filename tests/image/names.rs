//! The board's mDNS name, after avahi or systemd-resolved has detected a name conflict that may be
//! false.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::files::script;
use crate::support::HANG_TIMEOUT;

/// The running script `keep-name`, with fakes of the system tools that it calls.
struct Watch {
    dir: TempDir,
    script: Child,
}

impl Watch {
    /// Starts the script. `responder` is the mDNS service that runs, `shown` is the name that it
    /// announces for the board `pi-1`, and `answer` is the result of resolving `pi-1.local`.
    fn new(responder: &str, shown: &str, answer: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let busctl = format!(
            "echo >>{at}/asked; case $* in *{responder}*ResolveHostName*) cat {at}/answer ;; \
             *{responder}*) echo \"s \\\"$(cat {at}/shown)\\\"\" ;; *) exit 1 ;; esac"
        );
        for (name, line) in [
            ("hostname", "echo pi-1".to_owned()),
            ("busctl", busctl),
            ("resolvectl", format!("cat {at}/answer")),
            ("systemctl", format!("echo \"$*\" >>{at}/restarts; echo pi-1 >{at}/shown")),
        ] {
            let path = dir.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n{line}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        fs::write(dir.path().join("shown"), shown).unwrap();
        if !answer.is_empty() {
            fs::write(dir.path().join("answer"), answer).unwrap();
        }
        let script = Command::new(script("keep-name"))
            .arg("0.1")
            .env_clear()
            .env("PATH", format!("{at}:/usr/bin:/bin"))
            .stdout(fs::File::create(dir.path().join("output")).unwrap())
            .stderr(Stdio::inherit())
            .spawn()
            .unwrap();
        Self { dir, script }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// Waits until the script has polled several more times.
    fn wait_for_polls(&self) {
        self.until("asked", &"\n".repeat(self.read("asked").len() + 6));
    }

    fn until(&self, name: &str, text: &str) {
        let polls = HANG_TIMEOUT.as_millis() / 20;
        let found = (0..polls).any(|_| {
            thread::sleep(Duration::from_millis(20));
            self.read(name).contains(text)
        });
        assert!(found, "no {text:?} in {name}: {:?}", self.read(name));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        drop(self.script.kill());
        drop(self.script.wait());
    }
}

#[test]
fn board_takes_its_name_back_after_a_false_conflict() {
    for (responder, shown, unit) in
        [("resolve1", "pi-5", "systemd-resolved"), ("Avahi", "pi-2", "avahi-daemon")]
    {
        let watch = Watch::new(responder, shown, "");
        watch.until("restarts", &format!("restart {unit}.service"));
        watch.until("output", "taking the name again");
    }
}

#[test]
fn real_name_conflict_is_logged_once() {
    for (responder, answer) in [
        ("resolve1", "pi-1.local: 10.0.0.7\n"),
        ("Avahi", "iisisu 2 0 \"pi-1.local\" 0 \"10.0.0.7\" 5\n"),
    ] {
        let watch = Watch::new(responder, "pi-1-2", answer);
        watch.until("output", "another host has this board's name: pi-1.local: 10.0.0.7");
        watch.wait_for_polls();
        assert_eq!(watch.read("output").lines().count(), 1);
        assert_eq!(watch.read("restarts"), "");
    }
}

#[test]
fn name_that_the_operator_gave_avahi_stays() {
    let watch = Watch::new("Avahi", "kitchen", "");
    watch.wait_for_polls();
    assert_eq!(watch.read("restarts"), "");
}
