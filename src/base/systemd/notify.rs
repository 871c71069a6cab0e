//! Sends notifications to the service manager (`sd_notify(3)`).
//!
//! The `sd-notify` crate implements the protocol. This module hides whether a service manager
//! exists, and prevents a status text from injecting further assignments. Sending never returns an
//! error, because the next status line replaces a lost one anyway.
//!
//! The crate sends on the calling thread, over a blocking socket. Unlike the journal's socket (see
//! `telemetry::forward`), this one is read by PID 1, whose loop does not write to the card, and it
//! queues hundreds of messages (`net.unix.max_dgram_qlen`). The daemon sends at most a dozen per
//! minute. If the socket is full nonetheless, the sender waits, like any program that uses
//! `sd_notify`.
//!
//! The crate does not support sockets in the abstract namespace (`NOTIFY_SOCKET=@…`). systemd uses
//! the path `/run/systemd/notify`.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use sd_notify::NotifyState;

/// The maximum length of a status line, so that a message always fits into one datagram.
const STATUS_BYTES_MAX: usize = 1024;

/// The name of the sockets in systemd's file descriptor store.
const SOCKETS: NotifyState<'static> = NotifyState::FdName("clients");

/// A sender of notifications to systemd, which does nothing if there is no service manager.
#[derive(Clone, Copy, Debug, Default)]
pub struct Notifier {
    has_socket: bool,
}

impl Notifier {
    /// Creates a notifier that sends nothing.
    pub const fn silent() -> Self {
        Self { has_socket: false }
    }

    /// Creates a notifier for the socket in `$NOTIFY_SOCKET`. It sends nothing if the variable is
    /// not set.
    pub fn from_environment() -> Self {
        Self { has_socket: std::env::var_os("NOTIFY_SOCKET").is_some_and(|name| !name.is_empty()) }
    }

    /// Returns whether a service manager is listening.
    pub const fn is_connected(self) -> bool {
        self.has_socket
    }

    /// Reports that the service is ready (`READY=1`).
    pub fn ready(self) {
        self.send(NotifyState::Ready);
    }

    /// Sets the status line that `systemctl status` shows.
    pub fn status(self, text: &str) {
        self.send(NotifyState::Status(&one_line(text)));
    }

    /// Reports that the service is stopping (`STOPPING=1`).
    pub fn stopping(self) {
        self.send(NotifyState::Stopping);
    }

    /// Resets systemd's watchdog timer (`WATCHDOG=1`).
    pub fn watchdog(self) {
        self.send(NotifyState::Watchdog);
    }

    /// Allows the start or stop to take `duration` from now, up to about an hour. Call it again
    /// while there is progress.
    pub fn extend_timeout(self, duration: Duration) {
        let micros = u32::try_from(duration.as_micros()).unwrap_or(u32::MAX);
        self.send(NotifyState::ExtendTimeoutUsec(micros));
    }

    /// Passes these sockets to systemd, which keeps them for the next process.
    pub fn keep(self, sockets: &[OwnedFd]) {
        let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(OwnedFd::as_fd).collect();
        if self.has_socket
            && let Err(error) =
                sd_notify::notify_with_fds(&[NotifyState::FdStore, SOCKETS], &sockets)
        {
            tracing::debug!(%error, "cannot pass the listening sockets to systemd");
        }
    }

    /// Removes the inherited sockets from systemd's store. Otherwise they would keep accepting
    /// connections after a crash.
    pub fn remove_stored_sockets(self) {
        if self.has_socket
            && let Err(error) = sd_notify::notify(&[NotifyState::FdStoreRemove, SOCKETS])
        {
            tracing::debug!(%error, "cannot remove the listening sockets from systemd's store");
        }
    }

    fn send(self, message: NotifyState<'_>) {
        if !self.has_socket {
            return;
        }
        if let Err(error) = sd_notify::notify(std::slice::from_ref(&message)) {
            tracing::debug!(%error, %message, "cannot send a notification to systemd");
        }
    }
}

/// Removes control characters and truncates the text. A newline would start another assignment.
fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(STATUS_BYTES_MAX));
    line
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;
    use crate::testkit::rerun;

    /// A fake service manager.
    pub(in crate::systemd) struct Listener(UnixDatagram);

    impl Listener {
        /// Runs the test in its own process, because all tests of a process share its environment.
        /// Returns `Some` in the child, and `None` in the parent once the child has passed.
        pub(in crate::systemd) fn in_child(test: &str) -> Option<(Self, Notifier)> {
            if !rerun::is_child(test) {
                let dir = tempfile::tempdir().unwrap();
                let path = dir.path().join("notify");
                rerun::pass(test, rerun::this_binary().env("NOTIFY_SOCKET", path));
                return None;
            }
            let socket = UnixDatagram::bind(std::env::var_os("NOTIFY_SOCKET").unwrap()).unwrap();
            socket.set_nonblocking(true).unwrap();
            let notifier = Notifier::from_environment();
            assert!(notifier.is_connected());
            Some((Self(socket), notifier))
        }

        /// Returns all messages sent so far. Datagrams on a Unix socket arrive before the send
        /// returns.
        pub(in crate::systemd) fn drain(&self) -> Vec<String> {
            let mut messages = Vec::new();
            let mut buffer = [0; 4096];
            while let Ok(length) = self.0.recv(&mut buffer) {
                let message = std::str::from_utf8(&buffer[..length]).unwrap();
                messages.push(message.strip_suffix('\n').unwrap().to_owned());
            }
            messages
        }
    }

    #[test]
    fn messages_arrive_in_the_format_of_sd_notify() {
        const TEST: &str = concat!(module_path!(), "::messages_arrive_in_the_format_of_sd_notify");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        notifier.ready();
        notifier.status("leader is pi-2");
        notifier.watchdog();
        notifier.extend_timeout(Duration::from_secs(30));
        notifier.extend_timeout(Duration::from_hours(24));
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        notifier.keep(&[socket.into()]);
        notifier.remove_stored_sockets();
        notifier.stopping();
        assert_eq!(
            listener.drain(),
            [
                "READY=1",
                "STATUS=leader is pi-2",
                "WATCHDOG=1",
                "EXTEND_TIMEOUT_USEC=30000000",
                "EXTEND_TIMEOUT_USEC=4294967295",
                "FDSTORE=1\nFDNAME=clients",
                "FDSTOREREMOVE=1\nFDNAME=clients",
                "STOPPING=1"
            ]
        );
    }

    /// The status can contain a peer's host name, which must not be able to inject READY=1.
    #[test]
    fn status_cannot_smuggle_a_second_assignment() {
        const TEST: &str = concat!(module_path!(), "::status_cannot_smuggle_a_second_assignment");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        notifier.status("leader is x\nREADY=1");
        notifier.status(&"é".repeat(STATUS_BYTES_MAX));
        let messages = listener.drain();
        assert_eq!(messages[0], "STATUS=leader is x READY=1");
        assert_eq!(messages[1].len(), "STATUS=".len() + STATUS_BYTES_MAX);
    }

    #[test]
    fn silent_notifier_sends_nothing_and_send_errors_are_ignored() {
        const TEST: &str =
            concat!(module_path!(), "::silent_notifier_sends_nothing_and_send_errors_are_ignored");
        let Some((listener, notifier)) = Listener::in_child(TEST) else { return };
        Notifier::silent().ready();
        assert!(listener.drain().is_empty());
        drop(listener);
        notifier.ready();
    }

    #[test]
    fn notifier_is_silent_without_a_socket_in_the_environment() {
        const TEST: &str =
            concat!(module_path!(), "::notifier_is_silent_without_a_socket_in_the_environment");
        if !rerun::is_child(TEST) {
            rerun::pass(TEST, rerun::this_binary().env_remove("NOTIFY_SOCKET"));
            return;
        }
        assert!(!Notifier::from_environment().is_connected());
    }
}
