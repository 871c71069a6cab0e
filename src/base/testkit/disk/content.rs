//! The bytes of a file on a [`super::FaultDisk`].
//!
//! Most of a server's files are zeros that were allocated in advance, and each file exists twice,
//! cached and durable. So pages of zeros take no memory, and copies share their pages.

use std::ops::Range;
use std::sync::Arc;

const PAGE: usize = 16 << 10;

static ZEROS: [u8; PAGE] = [0; PAGE];

#[derive(Clone, Debug, Default)]
pub(super) struct Content {
    /// The pages, with `None` for zeros. The bytes beyond `len` are zeros too.
    pages: Arc<Vec<Option<Arc<[u8; PAGE]>>>>,
    len: usize,
}

/// The part of a read or a write that concerns one page.
struct Piece {
    page: usize,
    in_page: Range<usize>,
    in_buffer: Range<usize>,
}

fn pieces(offset: usize, len: usize) -> impl Iterator<Item = Piece> {
    let end = offset + len;
    (offset / PAGE..end.div_ceil(PAGE)).map(move |page| {
        let page_start = page * PAGE;
        let (from, to) = (offset.max(page_start), end.min(page_start + PAGE));
        Piece {
            page,
            in_page: from - page_start..to - page_start,
            in_buffer: from - offset..to - offset,
        }
    })
}

impl Content {
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut content = Self::default();
        content.write(0, bytes);
        content
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn resize(&mut self, len: usize) {
        if len < self.len {
            let cut_off = self.len.min(len.next_multiple_of(PAGE)) - len;
            self.write(len, &ZEROS[..cut_off]);
        }
        Arc::make_mut(&mut self.pages).resize(len.div_ceil(PAGE), None);
        self.len = len;
    }

    /// Writes bytes, and extends the file if necessary.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        if offset + bytes.len() > self.len {
            self.resize(offset + bytes.len());
        }

        let pages = Arc::make_mut(&mut self.pages);
        for Piece { page, in_page, in_buffer } in pieces(offset, bytes.len()) {
            let bytes = &bytes[in_buffer];
            if pages[page].is_some() || *bytes != ZEROS[..bytes.len()] {
                let page = pages[page].get_or_insert_with(|| Arc::new(ZEROS));
                Arc::make_mut(page)[in_page].copy_from_slice(bytes);
            }
        }
    }

    /// Fills the buffer, or returns false if the file is too short for that.
    pub(super) fn read(&self, offset: usize, buffer: &mut [u8]) -> bool {
        if offset.saturating_add(buffer.len()) > self.len {
            return false;
        }

        for Piece { page, in_page, in_buffer } in pieces(offset, buffer.len()) {
            let page = self.pages[page].as_deref().unwrap_or(&ZEROS);
            buffer[in_buffer].copy_from_slice(&page[in_page]);
        }
        true
    }

    /// Changes `len` bytes, which must exist.
    pub(super) fn change(&mut self, offset: u64, len: usize, change: impl Fn(&mut [u8])) {
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let mut bytes = vec![0; len];
        assert!(self.read(offset, &mut bytes), "the file ends before {len} bytes at {offset}");
        change(&mut bytes);
        self.write(offset, &bytes);
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len];
        self.read(0, &mut bytes);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::Random;

    #[test]
    fn content_behaves_like_a_vector_and_leaves_its_copies_alone() {
        let random = &mut Random::new(1);
        let mut content = Content::default();
        let mut expected = Vec::new();

        for _ in 0..300 {
            let (copy, before) = (content.clone(), expected.clone());
            let offset = random.index(3 * PAGE);
            let mut bytes = vec![0; random.index(2 * PAGE)];
            if random.percent(50) {
                random.fill(&mut bytes);
            }

            if random.percent(30) {
                content.resize(offset);
                expected.resize(offset, 0);
            } else {
                content.write(offset, &bytes);
                expected.resize(expected.len().max(offset + bytes.len()), 0);
                expected[offset..][..bytes.len()].copy_from_slice(&bytes);
            }
            assert!(content.to_vec() == expected && copy.to_vec() == before);
        }
    }

    #[test]
    fn zeros_take_no_page() {
        assert!(Content::of(&vec![0; 3 * PAGE]).pages.iter().all(Option::is_none));
    }
}
