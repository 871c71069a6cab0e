//! Decides how the volumes share the limit on one card. Every function is pure.
//!
//! A backup that may not fit measures its new data first, and then leaves a `SpaceRequest` in its
//! record instead of writing. The store of the receiving card calls [`plan`], which has that
//! server's agent delete old generations, one step at a time, and then grants or refuses the
//! request. The same steps give space back when the card is above its limit, or nearly full.
//!
//! The copies of claims that were deleted on their first day go first, and then the oldest
//! generations of the volume with the most history. `deletable` finds what may go, and `notes` has
//! what the store has learned from earlier steps.
//!
//! # Invariants
//!
//! - No generation is deleted for a backup that would not fit afterwards.
//! - No generation is deleted that a volume needs in order to go back two days.
//! - No other volume loses its history for the early copies or the last copy of a new volume,
//!   apart from a small copy of its first files.
//! - A volume whose old generations take little space loses one only for its own backup.

mod deletable;
mod notes;
mod plan;
mod refusal;

#[cfg(test)]
mod tests;

pub use deletable::is_in_use;
pub use notes::PruningNotes;
pub use plan::{CardPlan, MeasuredCard, plan};
