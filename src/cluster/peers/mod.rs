//! Carries messages between nodes over mutual TLS on port 2380, and follows their address changes.
//!
//! [`Peers`] is the client side, a [`Transport`](k3s_server_raft::transport::Transport). It keeps
//! two gRPC connections to each node, one for calls and one for snapshots, so that no heartbeat
//! waits behind a bulk transfer. A leader's entries use a third connection, a `raw_stream`. `lane`
//! maintains the first two, `dial` opens a connection, [`address`] supplies candidate addresses,
//! and `gone` detects that a peer's process has ended.
//!
//! [`serve`] is the server side. It identifies the caller by its certificate, looks up its status
//! in [`PeerStatuses`], and passes messages to a
//! [`raft::transport::RequestHandler`](k3s_server_raft::transport::RequestHandler). [`join`]
//! connects nodes that have no certificate yet.
//!
//! A connection is only used after both sides have exchanged a greeting. A rejected certificate, an
//! incompatible release or a different cluster is therefore detected before any message is sent,
//! and `Unreachable` guarantees that the request was not delivered.
//!
//! # Invariants
//!
//! - A peer is identified by its certificate, never by its address.
//! - Nothing waits indefinitely: calls have deadlines, and connections have pings.
//! - Unread data is bounded by the HTTP/2 windows or a raw stream's socket, plus one message per
//!   stream.
//!
//! The messages themselves are defined in `raft`, `join` and `server`. Listening sockets are in
//! `listen`.

pub mod address;
pub mod join;
pub mod names;

mod call_metadata;
mod dial;
mod envelope;
mod gone;
mod inbound;
mod lane;
mod raw_stream;
mod serve;
mod service;
mod tracked;
mod traffic;
mod transport;

pub use call_metadata::CallMetadata;
pub use k3s_server_raft::transport::MESSAGE_BYTES_MAX;
pub use serve::{serve, serve_join};
pub use service::{CallingPeer, PeerStatus, PeerStatuses};
pub use transport::Peers;
