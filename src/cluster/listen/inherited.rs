//! Listening sockets of the previous process, passed on by systemd.
//!
//! A Go client that is refused once tries again after a second, so a restart of 50 ms would cost
//! Kubernetes that second. While systemd holds the socket, a connection waits for the next process
//! instead.
//!
//! # Not here
//!
//! Port 2380: other nodes take a refusal there for the end of the process, and shall.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Mutex, MutexGuard, PoisonError};

use listenfd::ListenFd;

/// The listening sockets of the previous process.
#[derive(Debug, Default)]
pub struct Inherited {
    is_some: bool,
    /// What has not been taken over yet.
    sockets: Mutex<Vec<TcpListener>>,
}

impl Inherited {
    /// What systemd says in the environment. Once, and before there are other threads.
    pub fn from_environment() -> Self {
        let mut passed = ListenFd::from_env();
        let sockets = (0..passed.len()).filter_map(|at| passed.take_tcp_listener(at).ok()?);
        Self::new(sockets.collect())
    }

    fn new(sockets: Vec<TcpListener>) -> Self {
        Self { is_some: !sockets.is_empty(), sockets: Mutex::new(sockets) }
    }

    /// Whether there were any.
    pub const fn is_some(&self) -> bool {
        self.is_some
    }

    /// Closes those on other addresses: the configuration has changed, and `0.0.0.0:2379` cannot
    /// be had beside `127.0.0.1:2379`.
    pub fn keep_only(&self, addresses: &[SocketAddr]) {
        let is_wanted = |own| addresses.contains(&own);
        self.sockets().retain(|socket| socket.local_addr().is_ok_and(is_wanted));
    }

    fn sockets(&self) -> MutexGuard<'_, Vec<TcpListener>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The socket that listens on exactly this address.
    pub(super) fn take(&self, address: SocketAddr) -> Option<TcpListener> {
        let mut sockets = self.sockets();
        let is_it = |socket: &TcpListener| socket.local_addr().is_ok_and(|own| own == address);
        let at = sockets.iter().position(is_it)?;
        Some(sockets.swap_remove(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_socket_of_the_same_address_is_taken_and_only_once() {
        let sockets = [0; 3].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
        let [gone, wanted, kept] = sockets.each_ref().map(|one| one.local_addr().unwrap());
        let inherited = Inherited::new(sockets.into());
        inherited.keep_only(&[wanted, kept]);
        TcpListener::bind(gone).unwrap();
        assert!(inherited.take(SocketAddr::from(([0, 0, 0, 0], wanted.port()))).is_none());
        assert_eq!(inherited.take(wanted).unwrap().local_addr().unwrap(), wanted);
        assert!(inherited.take(wanted).is_none());
        assert!(inherited.is_some() && !Inherited::default().is_some());
    }
}
