//! Writes received pages into a process, either at their final address or in a staging mapping.

use std::io;

use bytes::Bytes;
use migration::back::staging::Piece;
use migration::back::truncated;
use migration::travel::packing;
use migration::travel::pages::{self, Run};

use super::{PAGES_PER_BATCH, Target};

/// Writes pages into the target process.
///
/// # Errors
/// Fails if the process has no mapping at their address.
pub(super) fn place(pid: u32, target: &Target, runs: &[Run], data: &[u8]) -> io::Result<()> {
    match &target.staged {
        None if target.uffd.is_none() => truncated::write_remaining(pid, &target.memory, runs, data),
        None => pages::write(&target.memory, target.uffd.as_ref(), runs, data),
        Some(pieces) => {
            let runs = staged(runs, pieces).ok_or_else(|| io::Error::other("no staging mapping covers the pages"))?;
            pages::write(&target.memory, None, &runs, data)
        }
    }
}

/// Translates page runs to their addresses in the staging mappings. Returns `None` if a page is not covered. `pieces`
/// must be sorted.
pub(super) fn staged(runs: &[Run], pieces: &[Piece]) -> Option<Vec<Run>> {
    let mut placed = Vec::with_capacity(runs.len());
    for run in runs {
        let mut at = run.start;
        while at < run.end() {
            let next = pieces.get(pieces.partition_point(|piece| piece.end <= at));
            let piece = next.filter(|piece| (piece.start..piece.end).contains(&at))?;
            let end = piece.end.min(run.end());
            let pages = u32::try_from((end - at) / pages::PAGE).ok()?;
            placed.push(Run { start: piece.at + (at - piece.start), pages });
            at = end;
        }
    }
    Some(placed)
}

/// Returns the pages in a frame's tail, decompressing them if necessary.
///
/// # Errors
/// Fails if the tail does not decompress to the declared size.
pub(super) fn unpacked(tail: &Bytes, unpacked_bytes: u32) -> io::Result<Bytes> {
    if unpacked_bytes == 0 {
        return Ok(tail.clone());
    }
    packing::unpack(tail, unpacked_bytes, PAGES_PER_BATCH as usize * pages::PAGE_BYTES).map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::super::is_batch;
    use super::*;

    #[test]
    fn a_run_that_grew_over_two_pieces_is_split_and_a_homeless_page_is_refused() {
        let pieces = [
            Piece { start: 0x1000, end: 0x3000, at: 0x90_0000 },
            Piece { start: 0x3000, end: 0x4000, at: 0x50_0000 },
        ];
        let split = staged(&[Run { start: 0x2000, pages: 2 }], &pieces);
        assert_eq!(split, Some(vec![Run { start: 0x90_1000, pages: 1 }, Run { start: 0x50_0000, pages: 1 }]));
        assert_eq!(staged(&[Run { start: 0x3000, pages: 2 }], &pieces), None);
    }

    #[test]
    fn a_peer_cannot_make_a_batch_larger_than_it_is() {
        let run = |pages| Run { start: 0x1000, pages };
        assert!(is_batch(&[run(1), run(15)]));
        assert!(!is_batch(&[run(17)]) && !is_batch(&[run(1); 17]) && !is_batch(&[run(u32::MAX); 2]));
    }
}
