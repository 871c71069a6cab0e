//! Listening sockets of the previous process, passed on by systemd.
//!
//! A Go client retries a refused connection after one second, so a restart of 50 ms would cost
//! Kubernetes a full second. While systemd holds the socket, new connections wait for the next
//! process instead.
//!
//! Port 2380 is deliberately not inherited: peers rely on a refused connection there to detect that
//! the process has ended.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Mutex, MutexGuard, PoisonError};

use listenfd::ListenFd;

/// The listening sockets of the previous process.
#[derive(Debug, Default)]
pub struct Inherited {
    is_some: bool,
    /// The sockets that have not been taken over yet.
    sockets: Mutex<Vec<TcpListener>>,
}

impl Inherited {
    /// Takes the sockets that systemd passed in `LISTEN_FDS`. Call this once, before starting other
    /// threads.
    pub fn from_environment() -> Self {
        let mut passed = ListenFd::from_env();
        let sockets = (0..passed.len()).filter_map(|at| passed.take_tcp_listener(at).ok()?);
        Self::new(sockets.collect())
    }

    fn new(sockets: Vec<TcpListener>) -> Self {
        Self { is_some: !sockets.is_empty(), sockets: Mutex::new(sockets) }
    }

    /// Returns whether any sockets were inherited.
    pub const fn is_some(&self) -> bool {
        self.is_some
    }

    /// Closes the sockets that are not bound to one of `addresses`. After a configuration change
    /// they could conflict, as `0.0.0.0:2379` does with `127.0.0.1:2379`.
    pub fn keep_only(&self, addresses: &[SocketAddr]) {
        let is_wanted = |own| addresses.contains(&own);
        self.sockets().retain(|socket| socket.local_addr().is_ok_and(is_wanted));
    }

    fn sockets(&self) -> MutexGuard<'_, Vec<TcpListener>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the socket that listens on exactly this address.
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
