//! The decisions about volumes. Each group of modules below builds on the earlier ones.
//!
//! | module | decides |
//! |---|---|
//! | [`choice`] | which data of a claim is the newest |
//! | [`apps`] | which volumes are copied, restored and moved together |
//! | [`restore`] | the plan of a restore |
//! | [`schedule`], [`survey`], [`jobs`] | what a board does next, and what its result changes |
//! | [`new_volumes`], [`last_copy`] | the copies in a volume's first hours, and after its claim |
//! | [`activity`] | why a command waits for a board |
//! | [`retention`] | what may be deleted |
//! | [`card_limit`] | which copies on a card give up space |
//! | [`old_copies`] | what is kept only until the operator deletes it |
//! | [`policy`], [`password`] | how the settings and the password of the backups change |
//! | [`report`] | the conditions and their fixes |

pub mod activity;
pub mod apps;
pub mod last_copy;
pub mod new_volumes;

pub mod changes;
pub mod choice;
pub mod password;

pub mod carry_over;
pub mod policy;
pub mod retention;

pub mod old_copies;
pub mod schedule;
pub mod trial;

pub mod card_limit;
pub mod jobs;

pub mod restore;
pub mod survey;

pub mod report;
