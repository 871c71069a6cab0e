//! Repairs of the files that a power cut or an earlier run leaves behind, and with which K3s or its
//! pods would not start.

pub mod empty_keys;
pub mod flannel_subnet;
pub mod runtime_state;
pub mod unpacked;
