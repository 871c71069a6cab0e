//! A *raw stream*: a connection of its own for one lasting stream, without HTTP/2.
//!
//! A leader's entries take one to each follower. So no heartbeat waits behind megabytes of entries.
//! And the task that has a message writes it to the socket itself: gRPC passes it through two more
//! tasks at each end, while a client waits.
//!
//! # Shape
//!
//! Mutual TLS on port 2380 with ALPN `k3s-raw_stream`. Each message is its length (u32, big-endian)
//! and an `Envelope`. The caller's first one names the method and carries its call metadata; the
//! callee's first one accepts or refuses. Each side ends with an envelope that is `last`.
//!
//! [`caller`] and [`callee`] are the two ends, `wire` has the bytes.
//!
//! # Invariants
//!
//! - A raw stream leads to the address of a `Link` whose greeting has offered raw streams, and ends
//!   with that link. It has no pings of its own.
//! - What is received and not read yet is bounded by the socket and one message.

pub(super) mod callee;
pub(super) mod caller;

mod wire;
