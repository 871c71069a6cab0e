//! Plans restores and moves. Every function is pure.
//!
//! A [`command`] says what the operator wants. [`selection`] picks the data for each volume of an
//! app, and [`plan`] adds the node and the steps. Where the operator has to decide, [`advice`]
//! words the alternatives as commands. [`deleted`] finds the data of a volume that `undelete` is
//! about to create again, and [`search`] the generations in which `volume get` looks for a path.

pub mod advice;
pub mod command;
pub mod deleted;
pub mod plan;
pub mod search;
pub mod selection;
