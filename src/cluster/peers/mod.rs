//! Carries messages between nodes, over mutual TLS on port 2380, and follows their changes of
//! address.
//!
//! # Shape
//!
//! [`Peers`] is the calling side, a [`Transport`](k3s_server_raft::transport::Transport). It keeps two
//! gRPC connections to each node: one for calls and one for snapshots, so that no heartbeat waits
//! behind bulk. A leader's entries take a third, a `raw_stream`. `lane` makes and keeps the first
//! two, `dial` opens one, [`address`] decides where to look, `gone` notices that a process has
//! ended.
//!
//! [`serve`] is the answering side: it knows the caller by its certificate, asks a [`PeerStatuses`]
//! what the cluster knows of it, and passes messages to a
//! [`raft::transport::Answer`](k3s_server_raft::transport::Answer). [`join`] is the door for nodes that
//! have no certificate yet.
//!
//! A connection is used only after a greeting went to and fro. So a certificate that is refused,
//! another release or another cluster are noticed before any message is sent, and `Unreachable` is
//! said with certainty.
//!
//! # Invariants
//!
//! - The certificate proves the identity of the other end, never the address.
//! - Nothing waits for ever: calls have deadlines, connections have pings.
//! - What is received and not read yet is bounded by HTTP/2's windows, or a raw stream's socket,
//!   and one message per stream.
//!
//! # Not here
//!
//! What messages say (`raft`, `join`, `server`), the membership (behind [`PeerStatuses`]), sockets
//! that listen (`listen`).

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
