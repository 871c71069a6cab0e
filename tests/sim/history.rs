//! The history of client calls and its linearizability check. Every response contains a revision,
//! so the order of all calls is known and the check takes linear time.
//!
//! # What is checked
//!
//! - An acknowledged write was applied at its revision, and at no other.
//! - Revisions respect real time. The revision of a write is greater than every revision that was
//!   acknowledged before the call began, and the revision of a read is not smaller.
//! - A read or a transaction's comparison at revision R matches the result of replaying all events
//!   up to R.
//! - A write with an unknown outcome was applied at most once, and after everything that was
//!   acknowledged before the call began.
//! - A refused write was never applied.
//! - Of several equal writes, each acknowledged one has its own revision, and no more were applied
//!   than were sent and not refused.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use k3s_server::mvcc::RevisionEvents;

/// The values of all keys at some revision.
pub(crate) type Contents = BTreeMap<Bytes, Bytes>;

/// The one value that several calls write. Every other value is unique.
pub(crate) const SHARED_VALUE: Bytes = Bytes::from_static(b"shared");

/// A client call that has started.
#[derive(Clone, Debug)]
pub(crate) struct CallStart {
    /// The highest revision that any client had received when the call started.
    floor: i64,
    /// The value that the call writes, or `None` for deletes and reads.
    tag: Option<Bytes>,
}

/// The result of a client call.
#[derive(Clone, Debug)]
pub(crate) enum CallResult {
    /// The value was written at this revision.
    Wrote { revision: i64 },
    /// The key was deleted at this revision.
    Deleted { key: Bytes, revision: i64 },
    /// At this revision the key had this value, or none; nothing was changed.
    Found { key: Bytes, value: Option<Bytes>, revision: i64 },
    /// The comparison with `expected` succeeded, and the value was written at this revision.
    Swapped { key: Bytes, expected: Option<Bytes>, revision: i64 },
    /// The value was not written: at this revision the key did not have the expected one.
    Differed { key: Bytes, expected: Option<Bytes>, revision: i64 },
    /// The contents of all keys at this revision.
    Read { contents: Contents, revision: i64 },
    /// The request was not applied, and never will be.
    Refused,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

impl CallResult {
    fn revision(&self) -> Option<i64> {
        match self {
            Self::Wrote { revision, .. }
            | Self::Deleted { revision, .. }
            | Self::Found { revision, .. }
            | Self::Swapped { revision, .. }
            | Self::Differed { revision, .. }
            | Self::Read { revision, .. } => Some(*revision),
            Self::Refused | Self::Unknown => None,
        }
    }

    const fn changed(&self) -> bool {
        matches!(self, Self::Wrote { .. } | Self::Deleted { .. } | Self::Swapped { .. })
    }
}

/// The calls of all clients with their results. Clones refer to the same history.
#[derive(Clone, Default)]
pub(crate) struct History(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The highest revision in any response.
    highest_revision: i64,
    calls: Vec<(CallStart, CallResult)>,
    counts: Counts,
    /// The number of calls with [`SHARED_VALUE`] that have begun, including unfinished ones.
    shared_writes: usize,
}

/// The number of calls by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    pub(crate) writes: u64,
    pub(crate) reads: u64,
    pub(crate) refused: u64,
    pub(crate) unknown: u64,
}

impl History {
    /// Records the start of a call that writes `tag`, if any.
    pub(crate) fn begin(&self, tag: Option<Bytes>) -> CallStart {
        let mut state = self.lock();
        state.shared_writes += usize::from(tag == Some(SHARED_VALUE));
        CallStart { floor: state.highest_revision, tag }
    }

    /// Records the result of a call. Returns an error if its revision violates real-time order.
    pub(crate) fn end(&self, began: CallStart, result: CallResult) -> Result<(), String> {
        let mut state = self.lock();
        match &result {
            result if result.changed() => state.counts.writes += 1,
            CallResult::Refused => state.counts.refused += 1,
            CallResult::Unknown => state.counts.unknown += 1,
            CallResult::Wrote { .. }
            | CallResult::Deleted { .. }
            | CallResult::Found { .. }
            | CallResult::Swapped { .. }
            | CallResult::Differed { .. }
            | CallResult::Read { .. } => state.counts.reads += 1,
        }
        let floor = began.floor;
        if let Some(revision) = result.revision() {
            let stale = if result.changed() { revision <= floor } else { revision < floor };
            if stale {
                return Err(format!(
                    "real-time order: the result {result:?} is stale, because revision {floor} was \
                     acknowledged before the call began"
                ));
            }
            state.highest_revision = state.highest_revision.max(revision);
        }
        state.calls.push((began, result));
        Ok(())
    }

    pub(crate) fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// Checks all recorded calls against the revisions that the nodes have applied.
    pub(crate) fn check(
        &self,
        revisions: &BTreeMap<i64, Arc<RevisionEvents>>,
    ) -> Result<(), String> {
        let mut state = self.lock();
        let write_revisions = write_revisions(revisions)?;
        for (began, result) in &state.calls {
            if began.tag != Some(SHARED_VALUE) {
                check_write_revision(began, result, &write_revisions, revisions)?;
            }
        }
        check_distinct_revisions(&state)?;
        check_shared_writes(&state, revisions)?;

        // A successful swap compared the state before its own revision.
        state.calls.sort_by_key(|(_, result)| {
            if let CallResult::Swapped { revision, .. } = result {
                (revision - 1, 1)
            } else {
                (result.revision().unwrap_or(i64::MAX), 0)
            }
        });
        let mut contents = Contents::new();
        let mut ahead = revisions.range(..).peekable();
        for (_, result) in &state.calls {
            let Some(mut revision) = result.revision() else { continue };
            if matches!(result, CallResult::Swapped { .. }) {
                revision -= 1;
            }
            while let Some((_, events)) = ahead.next_if(|(at, _)| **at <= revision) {
                replay(&mut contents, events);
            }
            check_contents(result, &contents)?;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const DELETE: i32 = 1;

fn replay(contents: &mut Contents, events: &RevisionEvents) {
    for event in &events.events {
        let Some(kv) = &event.kv else { continue };
        if event.r#type == DELETE {
            contents.remove(&kv.key);
        } else {
            contents.insert(kv.key.clone(), kv.value.clone());
        }
    }
}

/// Returns the revision at which each unique value was written, or an error if a value was written twice.
fn write_revisions(
    revisions: &BTreeMap<i64, Arc<RevisionEvents>>,
) -> Result<HashMap<Bytes, i64>, String> {
    let mut write_revisions = HashMap::new();
    for (revision, events) in revisions {
        for kv in events
            .events
            .iter()
            .filter(|event| event.r#type != DELETE)
            .filter_map(|e| e.kv.as_ref())
            .filter(|kv| kv.value != SHARED_VALUE)
        {
            if let Some(before) = write_revisions.insert(kv.value.clone(), *revision) {
                return Err(format!(
                    "{:?} was written twice: at {before} and at {revision}",
                    kv.value
                ));
            }
        }
    }
    Ok(write_revisions)
}

/// Checks that no call was answered with the result of another, equal one.
fn check_distinct_revisions(state: &State) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    for (_, result) in &state.calls {
        if result.changed() && !seen.insert(result.revision()) {
            return Err(format!("two calls returned the same change: {result:?}"));
        }
    }
    Ok(())
}

/// Checks the writes of [`SHARED_VALUE`], which can only be told apart by counting.
fn check_shared_writes(
    state: &State,
    revisions: &BTreeMap<i64, Arc<RevisionEvents>>,
) -> Result<(), String> {
    let mut applied = BTreeSet::new();
    for (revision, events) in revisions {
        if events.events.iter().flat_map(|event| &event.kv).any(|kv| kv.value == SHARED_VALUE) {
            applied.insert(*revision);
        }
    }

    let mut allowed = state.shared_writes;
    for (_, result) in state.calls.iter().filter(|(began, _)| began.tag == Some(SHARED_VALUE)) {
        if let CallResult::Wrote { revision } = result
            && !applied.contains(revision)
        {
            return Err(format!("lost write: the shared value has no revision {revision}"));
        }
        allowed -= usize::from(matches!(result, CallResult::Refused));
    }
    if applied.len() > allowed {
        return Err(format!("{allowed} equal writes were applied {} times", applied.len()));
    }
    Ok(())
}

fn check_write_revision(
    began: &CallStart,
    result: &CallResult,
    write_revisions: &HashMap<Bytes, i64>,
    revisions: &BTreeMap<i64, Arc<RevisionEvents>>,
) -> Result<(), String> {
    let written_at = began.tag.as_ref().and_then(|tag| write_revisions.get(tag)).copied();
    match result {
        CallResult::Wrote { revision, .. } | CallResult::Swapped { revision, .. }
            if written_at != Some(*revision) =>
        {
            Err(format!(
                "lost write: the write of {:?} returned {result:?}, but was applied at \
                 {written_at:?}",
                began.tag
            ))
        }
        CallResult::Deleted { key, revision } => {
            let deleted = revisions.get(revision).is_some_and(|events| {
                events.events.iter().any(|event| {
                    event.r#type == DELETE && event.kv.as_ref().is_some_and(|kv| kv.key == *key)
                })
            });
            if deleted { Ok(()) } else { Err(format!("lost delete: {result:?}")) }
        }
        CallResult::Differed { .. } | CallResult::Refused if written_at.is_some() => Err(format!(
            "the write of {:?} returned {result:?}, but was applied at {written_at:?}",
            began.tag
        )),
        CallResult::Unknown if written_at.is_some_and(|written_at| written_at <= began.floor) => {
            Err(format!(
                "{:?} was written at {written_at:?}, although the call began after revision {}",
                began.tag, began.floor
            ))
        }
        CallResult::Wrote { .. }
        | CallResult::Swapped { .. }
        | CallResult::Differed { .. }
        | CallResult::Refused
        | CallResult::Unknown
        | CallResult::Found { .. }
        | CallResult::Read { .. } => Ok(()),
    }
}

fn check_contents(result: &CallResult, contents: &Contents) -> Result<(), String> {
    let wrong = match result {
        CallResult::Read { contents: found, .. } => found != contents,
        CallResult::Found { key, value, .. } => contents.get(key) != value.as_ref(),
        CallResult::Swapped { key, expected, .. } => contents.get(key) != expected.as_ref(),
        CallResult::Differed { key, expected, .. } => contents.get(key) == expected.as_ref(),
        CallResult::Wrote { .. }
        | CallResult::Deleted { .. }
        | CallResult::Refused
        | CallResult::Unknown => false,
    };
    if wrong {
        Err(format!("a call returned {result:?}, but replaying the events gives {contents:?}"))
    } else {
        Ok(())
    }
}
