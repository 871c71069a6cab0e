//! Compares an imported store with its source datastore, record by record.
//!
//! Both are read in revision order. Every change in the source must be in the store unchanged,
//! unless compaction has made it obsolete, and the store must contain nothing else.

use super::ConversionError;
use super::source::ConversionSource;
use k3s_server_base::proto::mvccpb::event::EventType;
use k3s_server_base::types::Revision;
use k3s_server_store::mvcc::{KeyChange, ReadTxn, Store, StoreView, WrittenValue};

/// The number of bytes read from the store at a time.
const READ_BYTES: usize = 1 << 20;

/// Compares the imported store with its source. `at` is called with the revision reached so far.
pub(super) fn compare(
    store: &Store,
    source: &mut dyn ConversionSource,
    at: &mut dyn FnMut(i64),
) -> Result<(), ConversionError> {
    let view = store.read()?;
    let mut stored = StoredChanges {
        view: &view,
        changes: Vec::new().into_iter(),
        from: Some(Revision::new(0)),
    };
    let mut here = stored.next()?;
    source.rewind();
    loop {
        let page = source.page()?;
        let Some(last) = page.last().map(|change| change.revision) else { break };
        for there in page {
            if here.as_ref().is_some_and(|here| is_same(here, &there)) {
                here = stored.next()?;
            } else if !is_obsolete(&view, &there)? {
                return Err(different(&there));
            }
        }
        at(last);
    }
    if let Some(more) = here {
        return Err(different(&more));
    }
    Ok(())
}

/// Compares two changes, ignoring the sub revision. The store keeps only the order of changes
/// within a revision.
fn is_same(here: &KeyChange, there: &KeyChange) -> bool {
    (here.revision, &here.key, &here.written) == (there.revision, &there.key, &there.written)
}

/// Returns whether compaction removes this change, because the key had been overwritten or deleted
/// by the compacted revision.
fn is_obsolete(view: &ReadTxn, change: &KeyChange) -> Result<bool, ConversionError> {
    let compacted = view.compacted_raw();
    if compacted < change.revision {
        return Ok(false);
    }
    let left = view.entry(&change.key, Revision::new(compacted))?;
    Ok(left.is_none_or(|left| change.revision < left.at.main))
}

fn different(change: &KeyChange) -> ConversionError {
    ConversionError::Different {
        key: change.key.escape_ascii().to_string(),
        revision: change.revision,
    }
}

/// An iterator over the store's changes.
struct StoredChanges<'a> {
    view: &'a ReadTxn,
    changes: std::vec::IntoIter<KeyChange>,
    /// The revision at which to continue reading, or `None` at the end.
    from: Option<Revision>,
}

impl StoredChanges<'_> {
    fn next(&mut self) -> Result<Option<KeyChange>, ConversionError> {
        loop {
            if let Some(change) = self.changes.next() {
                return Ok(Some(change));
            }
            let Some(from) = self.from else { return Ok(None) };
            let (events, upto) = self.view.events(from, None, READ_BYTES)?;
            self.from = (upto < self.view.revision()).then(|| upto.next());
            let events = events.into_iter().flat_map(|revision| revision.events);
            let changes: Vec<KeyChange> = events
                .filter_map(|event| {
                    let deleted = event.r#type() == EventType::Delete;
                    let kv = event.kv?;
                    let written = (!deleted).then_some(WrittenValue {
                        create: kv.create_revision,
                        version: kv.version,
                        lease: kv.lease,
                        value: kv.value,
                    });
                    Some(KeyChange { revision: kv.mod_revision, sub: 0, key: kv.key, written })
                })
                .collect();
            self.changes = changes.into_iter();
        }
    }
}
