//! `homing logs --tail`: finds the last lines of a stream without reading all of it.

use jobs::output::OutputChunk;
use machine::exit::Failure;

/// Returns the offset at which the last `lines` lines of a stream start. `read` returns a chunk at an offset, as
/// [`jobs::output::read`] does.
pub(super) async fn find_start(
    lines: usize,
    mut read: impl AsyncFnMut(u64) -> Result<OutputChunk, Failure>,
) -> Result<u64, Failure> {
    let stream_end = read(u64::MAX).await?.offset;
    if lines == 0 {
        return Ok(stream_end);
    }
    // A newline in the last byte starts no further line.
    let (mut end, mut lines_left) = (stream_end.saturating_sub(1), lines);
    while end > 0 {
        let start = end.saturating_sub(WINDOW_BYTES);
        let (mut offset, mut line_starts, mut is_oldest) = (start, Vec::new(), false);
        while offset < end {
            let chunk = read(offset).await?;
            is_oldest |= chunk.offset > offset;
            if chunk.bytes.is_empty() {
                break;
            }
            let newlines = (chunk.offset..end).zip(&chunk.bytes).filter(|(_, byte)| **byte == b'\n');
            line_starts.extend(newlines.map(|(at, _)| at + 1));
            offset = chunk.offset + chunk.bytes.len() as u64;
        }
        if let Some(at) = line_starts.len().checked_sub(lines_left) {
            return Ok(line_starts[at]);
        }
        if is_oldest {
            break;
        }
        (end, lines_left) = (start, lines_left - line_starts.len());
    }
    // Starting at 0 makes `logs` report the bytes that were dropped.
    Ok(0)
}

const WINDOW_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds the last lines of `text`, whose first `dropped` bytes are gone.
    async fn start_in(text: &str, dropped: usize, lines: usize) -> u64 {
        let read = async |offset: u64| -> Result<OutputChunk, Failure> {
            let start = usize::try_from(offset).unwrap().clamp(dropped, text.len());
            let bytes = text.as_bytes()[start..text.len().min(start + 5000)].to_vec();
            Ok(OutputChunk { offset: start as u64, bytes, turns: Vec::new() })
        };
        find_start(lines, read).await.unwrap()
    }

    #[tokio::test]
    async fn lines_are_counted_as_by_tail() {
        for (text, lines, start) in [
            ("", 1, 0),
            ("a\nb\n", 0, 4),
            ("a\nb\n", 1, 2),
            ("a\nb", 1, 2),
            ("a\nb\n", 3, 0),
            ("\n\n\n", 2, 1),
        ] {
            assert_eq!(start_in(text, 0, lines).await, start, "{text:?}, {lines}");
        }
        let long = "123456789\n".repeat(20_000);
        assert_eq!(start_in(&long, 0, 15_000).await, 50_000);
        assert_eq!(start_in(&long, 100_000, 9_000).await, 110_000);
        assert_eq!(start_in(&long, 100_000, 15_000).await, 0);
    }
}
