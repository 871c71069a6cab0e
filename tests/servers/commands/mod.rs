//! The program's commands against real servers: what they print, what they change, and what they leave alone.
//!
//! Servers listen on loopback addresses of their own, 127.0.0.1 for the founder and others for those who join.

mod backup;
mod check;
mod flags;
mod join;
mod member;
mod remedies;
mod server;
