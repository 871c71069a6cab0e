//! The K3s that is installed on this board.
//!
//! [`detect`] finds its unit and its binary ([`program`]), which has [`known_flags`]. [`effective`]
//! reads the settings that the operator has given it. [`units`] and [`role`] start and stop it,
//! [`runs`] follows its state, and [`inventory`] notices missing units. [`api_client`], [`kubectl`]
//! and [`kubeconfig`] give access to its API.

pub mod api_client;
pub mod detect;
pub mod effective;
pub mod in_force;
pub mod inventory;
pub mod known_flags;
pub mod kubeconfig;
pub mod kubectl;
pub mod program;
pub mod registries;
pub mod registries_format;
pub mod role;
pub mod runs;
pub mod units;
