//! Rebuilds an intact chunk from a corrupt one and a peer's copy.
//!
//! The `Repairer` tries [`whole`] first, and then [`needed_part`]. The chunk's [`Location`] has the length and the
//! checksum that it was written with.

use std::cmp::Reverse;
use std::ops::Range;

use bytes::Bytes;

use super::copy::ChunkCopy;
use crate::batch::BatchView;
use crate::segments::location::Location;

/// Returns the chunk as it was written. `copy` covers the end of `own`, and may be corrupt in other places.
///
/// Where the two differ, one of them is wrong. This tries each way to choose between them, the whole copy first.
pub(super) fn whole(own: &[u8], copy: &[u8], location: Location) -> Option<Bytes> {
    let (head, tail) = own.split_at(own.len().checked_sub(copy.len())?);
    let regions = differing_regions(tail, copy);
    // Each bit of `kept` says whether one region keeps the replica's own bytes.
    (0..1_u32 << regions.len()).find_map(|kept| {
        let mut chunk = [head, copy].concat();
        for (_, region) in (0..).zip(&regions).filter(|(bit, _)| kept >> bit & 1 == 1) {
            chunk.get_mut(head.len()..)?.get_mut(region.clone())?.copy_from_slice(tail.get(region.clone())?);
        }
        // So many attempts would weaken one checksum of 32 bits, so the batches' own must match too.
        (location.matches(&chunk) && are_whole_batches(&chunk)).then(|| chunk.into())
    })
}

/// Returns a shorter chunk with all `needed` offsets.
///
/// Retention and compaction can end inside a chunk. Its first batches then serve no purpose, and the peers may have
/// removed theirs. The checksum in the row cannot verify the rest, so the peer's checksums and the offsets do.
pub(super) fn needed_part(copy: &ChunkCopy, location: Location, needed: Range<i64>) -> Option<Bytes> {
    let mut batches = BatchView::all(&copy.bytes);
    let first = batches.next().filter(|first| first.previous_end() <= needed.start)?;
    let end = batches.try_fold(first.end_offset(), |end, next| (next.previous_end() == end).then(|| next.end_offset()));
    let is_shorter = (copy.bytes.len() as u64) < location.len;
    (copy.is_intact && is_shorter && end == Some(needed.end) && are_whole_batches(&copy.bytes))
        .then(|| copy.bytes.clone())
}

/// Covers all differences with a few ranges, which are separated by the longest equal stretches.
fn differing_regions(one: &[u8], other: &[u8]) -> Vec<Range<usize>> {
    let mut differences = one.iter().zip(other).enumerate().filter(|(_, (a, b))| a != b).map(|(at, _)| at);
    let Some(mut last) = differences.next() else { return Vec::new() };
    // The length of each equal stretch, and where it ends.
    let mut gaps = Vec::new();
    for at in differences {
        gaps.push((Reverse(at - last), at));
        last = at;
        if gaps.len() >= 2 * REGIONS_MAX {
            gaps.sort_unstable();
            gaps.truncate(REGIONS_MAX - 1);
        }
    }
    gaps.sort_unstable();
    let mut bounds: Vec<_> = gaps.iter().take(REGIONS_MAX - 1).map(|(_, at)| *at).chain([0, one.len()]).collect();
    bounds.sort_unstable();
    bounds.iter().zip(bounds.iter().skip(1)).map(|(start, end)| *start..*end).collect()
}

fn are_whole_batches(chunk: &[u8]) -> bool {
    BatchView::all(chunk).take_while(|batch| batch.is_intact()).map(BatchView::len).sum::<usize>() == chunk.len()
}

/// The maximum number of regions to choose in. Each further one doubles the attempts.
const REGIONS_MAX: usize = 6;
