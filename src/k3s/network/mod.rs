//! This board's address. [`address_choice`] selects it, [`recorder`] remembers its subnet, and
//! [`own_address`] notices when the address that K3s uses is gone.

pub mod address_choice;
mod interface_choice;
mod interface_kind;
pub mod own_address;
mod record;
pub mod recorder;
mod subnet;
