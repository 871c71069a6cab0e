//! How a start becomes a node that takes part: from the ports to the cluster's record of it.
//!
//! [`enter`] finds out this node's identity and proves it to the others; [`settle`] takes the steps
//! that need a running node; [`ready`] is the last of them. [`early`] refuses before anything is
//! touched, [`founding`] has what stands before a new cluster, and [`missed`] says for which peers
//! a server waits.

pub(super) mod enter;
pub(super) mod ready;
pub(super) mod settle;

mod early;
mod founding;
mod member;
mod missed;
