//! Caches the number of keys in ranges, so that they are not counted again for every list request.
//!
//! Kubernetes lists 500 objects at a time, and each page reports the total count. It also counts
//! the objects of every kind once a minute. If every page scanned the whole range, listing 500,000
//! objects would take as long as 500 complete lists.
//!
//! # Invariants
//!
//! - The keys that existed at a revision never change, so a cached count is never wrong, however
//!   old it is. Later changes are looked up in the history ([`Counting::Since`]).
//! - The cache is small. On a miss, the request counts the whole range.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pb::range_request::SortTarget;

use k3s_server_base::proto::etcdserverpb as pb;
use k3s_server_base::types::Revision;
use k3s_server_store::apply::{Counted, Counting, List, has_filters, has_natural_order};

/// The maximum number of cached ranges, including the remainders of paginated lists.
const RANGES_MAX: usize = 256;

/// The minimum count that is cached. Counting fewer keys is faster than looking up their changes.
const KEYS_MIN: i64 = 100;

/// The maximum length of the bounds of a cached range. The bounds that Kubernetes uses are shorter.
const BOUND_BYTES_MAX: usize = 1_024;

#[derive(Debug)]
struct Known {
    start: Bytes,
    end: Bytes,
    counted: Counted,
}

/// The number of keys in recently counted ranges.
#[derive(Debug, Default)]
pub(super) struct Counts(Mutex<VecDeque<Known>>);

impl Counts {
    /// Chooses how to count the keys in this request's range.
    pub(super) fn counting(&self, request: &pb::RangeRequest) -> Counting {
        let pb::RangeRequest { key, range_end, revision, .. } = request;
        if range_end.is_empty() {
            return Counting::Whole;
        }
        let is_of_use = |known: &Known| {
            let is_past = *revision <= 0 || known.counted.revision.get() <= *revision;
            is_past && known.start == key && known.end == range_end
        };
        let mut ranges = self.lock();
        let newest = ranges.iter().enumerate().filter(|(_, known)| is_of_use(known));
        let newest = newest.max_by_key(|(_, known)| known.counted.revision).map(|(at, _)| at);
        let Some(known) = newest.and_then(|at| ranges.remove(at)) else { return Counting::Whole };
        let counted = known.counted;
        ranges.push_back(known);
        Counting::Since(counted)
    }

    /// Caches the counts that follow from a request's result. `revision` is the store's revision at
    /// the time of the read.
    pub(super) fn note(&self, request: &pb::RangeRequest, list: &List, revision: Revision) {
        if request.range_end.is_empty() {
            return;
        }
        let at = if request.revision <= 0 { revision } else { Revision::new(request.revision) };
        let remember = |start: &[u8], count| {
            self.remember(start, &request.range_end, Counted { revision: at, count });
        };
        remember(&request.key, list.count);
        if list.more && is_beginning(request) {
            let returned = i64::try_from(list.keys).unwrap_or(i64::MAX);
            // The next page begins right after the last key of this one.
            remember(&[&list.last[..], &[0]].concat(), list.count.saturating_sub(returned));
        }
    }

    fn remember(&self, start: &[u8], end: &[u8], counted: Counted) {
        if counted.count < KEYS_MIN || BOUND_BYTES_MAX < start.len().max(end.len()) {
            return;
        }
        let mut ranges = self.lock();
        // Drop older counts of this range, which are useful only for reads at past revisions.
        ranges.retain(|known| {
            known.start != start || known.end != end || counted.revision < known.counted.revision
        });
        if ranges.len() == RANGES_MAX {
            ranges.pop_front();
        }
        // Copy the bounds, because a slice would keep the request's whole buffer alive.
        let [start, end] = [start, end].map(Bytes::copy_from_slice);
        ranges.push_back(Known { start, end, counted });
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Known>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the response contains a prefix of the range in key order.
fn is_beginning(request: &pb::RangeRequest) -> bool {
    let by_key = request.sort_target == SortTarget::Key as i32;
    0 < request.limit && by_key && has_natural_order(request) && !has_filters(request)
}

#[cfg(test)]
mod tests {
    use pb::range_request::SortOrder;

    use super::*;

    fn request(start: &'static [u8], revision: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: Bytes::from_static(start),
            range_end: Bytes::from_static(b"/b"),
            limit: 2,
            revision,
            ..Default::default()
        }
    }

    /// Returns a page that ends with this key.
    fn page(last: &'static str, count: i64) -> List {
        List { pieces: Vec::new(), keys: 2, last: last.into(), more: true, is_cut: false, count }
    }

    fn after(first: &pb::RangeRequest) -> Counts {
        let counts = Counts::default();
        counts.note(first, &page("/a/2", 900), Revision::new(7));
        counts
    }

    const fn since(revision: i64, count: i64) -> Counting {
        Counting::Since(Counted { revision: Revision::new(revision), count })
    }

    #[test]
    fn counts_of_a_range_and_its_remainder_apply_from_their_revision_on() {
        let counts = after(&request(b"/a/", 0));
        for (start, count) in [(&b"/a/"[..], 900), (b"/a/2\0", 898)] {
            for revision in [7, 8, 0] {
                assert_eq!(counts.counting(&request(start, revision)), since(7, count));
            }
            assert_eq!(counts.counting(&request(start, 6)), Counting::Whole, "an older revision");
        }
        assert_eq!(counts.counting(&request(b"/a/2", 7)), Counting::Whole, "another start");
        let other_end = pb::RangeRequest { range_end: "/c".into(), ..request(b"/a/", 7) };
        assert_eq!(counts.counting(&other_end), Counting::Whole);
        let all = pb::RangeRequest { limit: 0, count_only: true, ..request(b"/a/2\0", 7) };
        assert_eq!(
            counts.counting(&all),
            since(7, 898),
            "the count applies to any request for the range"
        );
    }

    #[test]
    fn newest_count_is_kept() {
        let counts = after(&request(b"/a/", 0));
        counts.note(&request(b"/a/", 0), &page("/a/5", 950), Revision::new(9));
        counts.note(&request(b"/a/", 4), &page("/a/5", 500), Revision::new(9));
        assert_eq!(counts.counting(&request(b"/a/", 0)), since(9, 950));
        assert_eq!(counts.counting(&request(b"/a/", 8)), since(4, 500));
    }

    #[test]
    fn page_that_is_not_a_prefix_of_its_range_caches_no_remainder() {
        let next = request(b"/a/2\0", 7);
        let first = request(b"/a/", 7);
        assert_eq!(after(&first).counting(&next), since(7, 898));
        for odd in [
            pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..first.clone() },
            pb::RangeRequest { sort_target: SortTarget::Version.into(), ..first.clone() },
            pb::RangeRequest { min_mod_revision: 3, ..first.clone() },
            pb::RangeRequest { max_create_revision: 3, ..first.clone() },
        ] {
            let counts = after(&odd);
            assert_eq!(counts.counting(&next), Counting::Whole, "{odd:?}");
            assert_eq!(counts.counting(&first), since(7, 900), "{odd:?}");
        }
    }

    #[test]
    fn cache_is_bounded_and_keeps_recently_used_ranges() {
        let counts = after(&request(b"/a/", 0));
        for end in 0..2 * RANGES_MAX {
            let range_end = format!("/b{end}").into();
            let other = pb::RangeRequest { range_end, ..request(b"/a/", 0) };
            counts.note(&other, &page("/a/3", 900), Revision::new(8));
            assert_eq!(counts.counting(&request(b"/a/", 0)), since(7, 900));
        }
        assert_eq!(counts.lock().len(), RANGES_MAX);
        assert_eq!(counts.counting(&request(b"/a/2\0", 7)), Counting::Whole);
    }

    #[test]
    fn small_ranges_and_single_keys_are_not_cached() {
        let counts = Counts::default();
        counts.note(&request(b"/a/", 0), &page("/a/3", KEYS_MIN - 1), Revision::new(8));
        let one = pb::RangeRequest { range_end: Bytes::new(), ..request(b"/a/1", 0) };
        counts.note(&one, &page("/a/1", 900), Revision::new(8));
        assert!(counts.lock().is_empty());
    }
}
