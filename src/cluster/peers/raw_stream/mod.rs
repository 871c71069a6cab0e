//! A *raw stream* is a dedicated connection for one long-lived stream, without HTTP/2.
//!
//! A leader sends its entries to each follower over one, so that no heartbeat waits behind
//! megabytes of entries. It also lowers write latency: the task that has a message writes it to the
//! socket itself, whereas gRPC passes it through two more tasks at each end.
//!
//! # Protocol
//!
//! The connection uses mutual TLS on port 2380 with the ALPN protocol `k3s-duct`. Each message is a
//! length (u32, big-endian) followed by an `Envelope`. The caller's first envelope names the method
//! and carries its call metadata. The callee's first envelope accepts or refuses the stream. Each
//! side ends with an envelope that has `last` set.
//!
//! [`caller`] and [`callee`] are the two ends, and `wire` does the framing.
//!
//! # Invariants
//!
//! - A raw stream connects to the address of a `Link` whose greeting has succeeded, and
//!   closes with that link. It has no pings of its own.
//! - Unread data is bounded by the socket buffer plus one message.

pub(super) mod callee;
pub(super) mod caller;

mod wire;
