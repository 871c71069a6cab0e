//! Who must not come in, what must not get out, and what strangers must not be able to stop.
//!
//! [`shown`] makes every kind of certificate that may be shown to a server, [`middle`] sits between
//! a server and one that joins, [`secrets`] looks for a secret in bytes. The other files are the
//! tests:
//!
//! - [`table`]: every RPC, at every door, with every kind of credentials; [`removed`]: those of a server that was removed.
//! - [`joining`]: the man in the middle, guesses, and noise at the door for newcomers.
//! - [`canary`]: secrets that must not be found anywhere, and modes of files.
//! - [`clocks`]: certificates that have ended, and boards that do not know the time.
#![allow(clippy::cast_possible_truncation, reason = "numbers of a test are small")]

mod middle;
mod secrets;
mod shown;

mod canary;
mod clocks;
mod joining;
mod removed;
mod table;
