//! The cluster's public key infrastructure: one certificate authority per cluster, and three
//! certificates per node.
//!
//! # Files
//!
//! [`Pki::establish`] creates, verifies and loads the files in one directory, `<db-dir>/tls`:
//!
//! | file | purpose | used by |
//! |---|---|---|
//! | `ca.crt`, `ca.key` | the cluster's CA, renewed after nine years; every server has the key | clients trust `ca.crt`; its hash is in the join token |
//! | `server.crt`, `server.key` | port 2379 | this daemon |
//! | `peer.crt`, `peer.key` | port 2380, both directions | this daemon |
//! | `client.crt`, `client.key` | client authentication on port 2379 | etcdctl, K3s, k3s-server's commands |
//!
//! Every certificate names its owner in one URI, `k3s-server://<cluster>/<role>/<node>`, ids in
//! hexadecimal ([`CertificateIdentity`]). Addresses and host names are included for clients that
//! check them; peers check the URI only, so that a node may change its address.
//!
//! `issue` and [`validity`] decide what goes into a certificate and when it is due; `files` and
//! [`inspect`] touch the disk; `tls` turns the result into rustls configurations.
//!
//! # Invariants
//!
//! - A certificate always matches its key, whenever the power fails: a key is durable before its
//!   certificate is issued, and renewal keeps the key and replaces one file by rename.
//! - The CA is created once. If `ca.crt` is missing and any other certificate exists, the start
//!   fails, because a second CA would invalidate the existing tokens and certificates.
//! - The CA keeps its key and its hash in the token when it is renewed: see [`renewal`].
//! - Server, peer and client certificates are refused on each other's ports, in the handshake.
//! - No certificate is refused because this board has no clock: see [`validity`].
//! - Private keys never leave the directory, are never logged, and are refused when others can read
//!   them.
//!
//! # Related modules
//!
//! `token` handles tokens, `join` transfers the CA to a joining node, and `raft` decides which node
//! ids are members.

mod caller;
mod client_files;
mod error;
mod files;
mod first_contact;
mod identity;
pub mod inspect;
mod issue;
mod names;
pub mod renewal;
mod store;
mod temporary;
mod tls;
pub mod validity;

pub use caller::{Caller, ChannelBinding, WorkerMark};
pub use client_files::{ClientFilesError, call_with_authority, call_with_files};
pub use error::{NamesError, PkiError};
pub use first_contact::{introduced, unverified_client_config};
pub use identity::{CertificateIdentity, CertificateOwner, CertificateRole, WrongIdentity};
pub use names::Names;
pub use store::{ClientPaths, IssuedCertificate, Pki, check_authority_pair, is_authority_pair};
pub use temporary::{NO_CLUSTER, TemporaryAuthority};
pub use tls::{ALPN_JOIN, ALPN_RAW_STREAM, Port};
pub use validity::{CertificateClock, IssueReason, clock_is_unset};
