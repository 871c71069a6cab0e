//! Decides how the volumes share the limit on one card. Every function is pure.
//!
//! A backup that may not fit measures its new data first, and then leaves a `SpaceRequest` in its
//! record instead of writing. The store of the receiving card calls [`plan`], which has that
//! server's agent delete old generations, one step at a time, and then grants or refuses the
//! request. The same steps give space back when the card is above its limit, or nearly full.
//!
//! `spare` finds the generations that may go, `notes` has what the store has learned from earlier
//! steps, and `images` tells the card's own data from unused images.
//!
//! # Invariants
//!
//! - No generation is deleted for a backup that would not fit afterwards.
//! - No generation is deleted for the card's free space until the kubelet has had the time to
//!   delete its unused images.
//! - A volume whose old generations take little space loses one only for its own backup.

mod images;
mod notes;
mod plan;
mod refusal;
mod spare;

#[cfg(test)]
mod tests;

pub use images::ImageCollection;
pub use notes::PruningNotes;
pub use plan::{CardPlan, MeasuredCard, plan};
pub use spare::{is_in_use, may_be_copied_now};
