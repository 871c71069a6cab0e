//! An LZ4 block decompressor that is fast for overlapping matches.
//!
//! `lz4_flex` copies an overlapping match byte by byte. Half of a redb page is one such match, the
//! zeros after its records, and that took a fifth of the time of a list request. This
//! implementation doubles the length of each copy instead.
//!
//! # Invariants
//!
//! - No input causes a panic or a write beyond the output block.

/// The fixed length of a short copy. Copying too much is cheaper than a copy of variable length.
const SHORT: usize = 16;

/// The minimum length of a match in LZ4.
const MATCH_MIN: usize = 4;

/// Decompresses `packed` into `block`. Returns `None` if the input is invalid or has another
/// length.
pub(super) fn decompress(mut packed: &[u8], block: &mut [u8]) -> Option<()> {
    let mut at = 0;
    loop {
        let (&token, rest) = packed.split_first()?;
        packed = rest;
        let literals = length(token >> 4, &mut packed)?;
        at = copy_literals(packed, literals, block, at)?;
        packed = packed.get(literals..)?;
        if packed.is_empty() {
            return (at == block.len()).then_some(());
        }
        let (offset, rest) = packed.split_first_chunk::<2>()?;
        packed = rest;
        let matched = length(token & 15, &mut packed)?.checked_add(MATCH_MIN)?;
        at = copy_match(block, at, usize::from(u16::from_le_bytes(*offset)), matched)?;
    }
}

/// Decodes a length from four bits of a token, and from the extension bytes that follow if all four
/// are set.
fn length(bits: u8, packed: &mut &[u8]) -> Option<usize> {
    let mut length = usize::from(bits);
    let mut last = if bits == 15 { u8::MAX } else { 0 };
    while last == u8::MAX {
        let (&more, rest) = packed.split_first()?;
        *packed = rest;
        length = length.checked_add(usize::from(more))?;
        last = more;
    }
    Some(length)
}

fn copy_literals(packed: &[u8], count: usize, block: &mut [u8], at: usize) -> Option<usize> {
    let end = at.checked_add(count)?;
    if count <= SHORT
        && let Some(short) = packed.first_chunk::<SHORT>()
        && let Some(target) = block.get_mut(at..).and_then(<[u8]>::first_chunk_mut::<SHORT>)
    {
        *target = *short;
    } else {
        block.get_mut(at..end)?.copy_from_slice(packed.get(..count)?);
    }
    Some(end)
}

/// Copies `count` bytes from `offset` bytes before `at` to `at`. The two ranges may overlap.
fn copy_match(block: &mut [u8], at: usize, offset: usize, count: usize) -> Option<usize> {
    let from = at.checked_sub(offset).filter(|_| offset != 0)?;
    let end = at.checked_add(count).filter(|end| *end <= block.len())?;
    if count <= SHORT
        && SHORT <= offset
        && let Some(&short) = block.get(from..).and_then(<[u8]>::first_chunk::<SHORT>)
        && let Some(target) = block.get_mut(at..).and_then(<[u8]>::first_chunk_mut::<SHORT>)
    {
        *target = short;
        return Some(end);
    }
    if offset == 1 {
        // This is nearly always a run of zeros.
        let byte = *block.get(from)?;
        block.get_mut(at..end)?.fill(byte);
        return Some(end);
    }
    let mut done = at;
    while done < end {
        let more = (done - from).min(end - done);
        block.copy_within(from..from + more, done);
        done += more;
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_base::testkit::Random;

    /// Returns a block of random bytes, runs with short periods, and repeated words of all lengths.
    fn block(random: &mut Random, bytes: usize) -> Vec<u8> {
        let mut block = Vec::new();
        while block.len() < bytes {
            let count = 1 + random.index(300);
            match random.below(4) {
                0 => block.extend(random.noise(count)),
                1 => block.extend(std::iter::repeat_n(0, 4 * count)),
                2 => {
                    let length = 1 + random.index(40);
                    let word = random.noise(length);
                    block.extend(word.iter().cycle().take(count));
                }
                _ => {
                    let from = random.index(block.len() + 1);
                    let again: Vec<u8> = block.iter().skip(from).take(count).copied().collect();
                    block.extend(again);
                }
            }
        }
        block.truncate(bytes);
        block
    }

    #[test]
    fn compressed_blocks_round_trip() {
        let mut random = Random::new(7);
        for round in 0..2_000 {
            let block = block(&mut random, 1 + round * 2);
            let packed = lz4_flex::block::compress(&block);
            let mut found = vec![1; block.len()];
            assert_eq!(decompress(&packed, &mut found), Some(()), "round {round}");
            assert!(found == block, "round {round}");
            let mut longer = vec![1; block.len() + 1];
            assert_eq!(decompress(&packed, &mut longer), None, "round {round}");
            assert_eq!(decompress(&packed, &mut found[1..]), None, "round {round}");
        }
    }

    #[test]
    fn damaged_bytes_are_refused_or_give_other_bytes() {
        let mut random = Random::new(7);
        let packed = lz4_flex::block::compress(&block(&mut random, 4_096));
        let mut found = vec![0; 4_096];
        for round in 0..20_000 {
            let mut damaged = packed.clone();
            let at = random.index(damaged.len());
            damaged[at] ^= 1 << (round % 8);
            damaged.truncate(1 + random.index(damaged.len()));
            // Any result is acceptable, except a panic.
            decompress(&damaged, &mut found);
        }
    }
}
