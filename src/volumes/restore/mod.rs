//! Plans restores and moves. Every function is pure.
//!
//! A [`command`] says what the operator wants. [`selection`] picks the data for each volume of an
//! app, and [`plan`] adds the node and the steps. Where the operator has to decide, [`advice`]
//! words the alternatives as commands. [`deleted`] finds the data of a volume that `undelete` is
//! about to create again.

pub mod advice;
pub mod command;
pub mod deleted;
pub mod plan;
pub mod selection;
