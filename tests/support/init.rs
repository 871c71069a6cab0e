//! A fake systemd for one service: a notification socket and a runtime directory.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use super::HANG_TIMEOUT;
use super::machine::Machine;

/// The fake systemd of one run of a server.
pub struct Init {
    pub runtime_dir: PathBuf,
    messages: Receiver<String>,
}

impl Init {
    /// Starts the machine's server with systemd's variables and the given ones.
    pub fn start(machine: &mut Machine, variables: &[(&str, &str)]) -> Self {
        let (socket, runtime_dir) = (machine.dir.join("notify"), machine.dir.join("run"));
        std::fs::create_dir_all(&runtime_dir).unwrap();
        drop(std::fs::remove_file(&socket));
        let messages = listen(UnixDatagram::bind(&socket).unwrap());
        let mut command = machine.program(&["server"]);
        command.env("NOTIFY_SOCKET", socket).env("RUNTIME_DIRECTORY", &runtime_dir);
        machine.spawn(command.envs(variables.iter().copied()));
        Self { runtime_dir, messages }
    }

    /// Waits for a notification that begins with `start`, and returns all notifications up to that
    /// one.
    pub fn notified(&self, start: &str) -> Vec<String> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        let mut seen = Vec::new();
        loop {
            let Some(message) = self.next_within(deadline) else {
                panic!("no {start}; seen: {seen:#?}");
            };
            seen.push(message.clone());
            if message.starts_with(start) {
                return seen;
            }
        }
    }

    /// Returns the next notification, if one arrives before `end`.
    pub fn next_within(&self, end: Instant) -> Option<String> {
        self.messages.recv_timeout(end.saturating_duration_since(Instant::now())).ok()
    }

    /// Returns the startup phase that the server has written, or null if it has written none yet.
    pub fn phase(&self) -> serde_json::Value {
        let text = std::fs::read(self.runtime_dir.join("phase.json")).ok();
        text.map(|text| serde_json::from_slice(&text).unwrap()).unwrap_or_default()
    }
}

/// Receives notifications continuously, as systemd does, because a full socket would block the
/// server.
fn listen(notify: UnixDatagram) -> Receiver<String> {
    let (notifications, messages) = mpsc::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(length) = notify.recv(&mut buffer) {
            let message = String::from_utf8_lossy(&buffer[..length]).trim_end().to_owned();
            if notifications.send(message).is_err() {
                return;
            }
        }
    });
    messages
}
