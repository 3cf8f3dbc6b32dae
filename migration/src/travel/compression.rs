//! Page compression for transfers, with LZ4.
//!
//! Compressing a page takes longer than sending it on a fast link. It pays while the link is the bottleneck, if it saves
//! at least 10 %, and otherwise only for pages that shrink to almost nothing, which LZ4 also handles much faster.

use std::io;

/// Compresses the page batches of one process, and backs off when that does not pay.
#[derive(Debug, Default)]
pub struct Compressor {
    buffer: Vec<u8>,
    /// Number of page batches to send uncompressed after one for which compression did not pay.
    backoff_batches: u32,
    /// Number of further page batches to send without trying to compress them.
    raw_batches_left: u32,
    /// Whether the last attempt saved enough to pay on a slow link.
    is_compressible: bool,
}

impl Compressor {
    /// Compresses a batch. Also returns the uncompressed size, or 0 if the batch was left uncompressed.
    #[must_use]
    pub fn compress(&mut self, data: Vec<u8>, is_link_busy: bool) -> (Vec<u8>, u32) {
        if self.raw_batches_left > 0 && !(is_link_busy && self.is_compressible) {
            self.raw_batches_left -= 1;
            return (data, 0);
        }
        let buffer_bytes = lz4_flex::block::get_maximum_output_size(data.len());
        if self.buffer.len() < buffer_bytes {
            self.buffer.resize(buffer_bytes, 0);
        }
        let compressed = lz4_flex::block::compress_into(&data, &mut self.buffer);
        let compressed_bytes = compressed.unwrap_or(data.len());
        self.is_compressible = compressed_bytes * 10 <= data.len() * 9;
        let has_paid =
            self.is_compressible && is_link_busy || compressed_bytes * FAST_RATIO_MIN <= data.len();
        self.backoff_batches =
            if has_paid { 0 } else { (2 * self.backoff_batches + 1).min(BACKOFF_BATCHES_MAX) };
        self.raw_batches_left = self.backoff_batches;
        match u32::try_from(data.len()) {
            Ok(size) if self.is_compressible => (self.buffer[..compressed_bytes].to_vec(), size),
            _ => (data, 0),
        }
    }
}

/// Decompresses the output of [`Compressor::compress`].
///
/// # Errors
/// Returns `InvalidData` if the data is malformed or would exceed `bytes_max`.
pub fn decompress(compressed: &[u8], uncompressed_bytes: u32, bytes_max: usize) -> io::Result<Vec<u8>> {
    let bytes = uncompressed_bytes as usize;
    if bytes > bytes_max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    lz4_flex::block::decompress(compressed, bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Maximum number of batches skipped between two attempts to compress.
const BACKOFF_BATCHES_MAX: u32 = 31;

/// Compression ratio from which compressing takes less CPU time than sending.
const FAST_RATIO_MIN: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(data: Vec<u8>) -> (Vec<u8>, u32) {
        Compressor::default().compress(data, true)
    }

    #[test]
    fn only_compressible_batches_are_compressed() {
        let uniform = vec![7; 4096];
        let (compressed, size) = compress(uniform.clone());
        assert!(compressed.len() < 100);
        assert_eq!(decompress(&compressed, size, 4096).expect("the batch should decompress"), uniform);
        assert!(decompress(&compressed, size, 4095).is_err());
        let mut state = 1u64;
        let noise: Vec<u8> = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        })
        .take(4096)
        .collect();
        assert_eq!(compress(noise.clone()), (noise.clone(), 0));

        let mut compressor = Compressor::default();
        let is_uncompressed =
            |compressor: &mut Compressor, data: &[u8]| compressor.compress(data.to_vec(), true).1 == 0;
        assert!((0..100).all(|_| is_uncompressed(&mut compressor, &noise)));
        let skipped_after_noise = (0..100).take_while(|_| is_uncompressed(&mut compressor, &uniform)).count();
        assert!(skipped_after_noise <= BACKOFF_BATCHES_MAX as usize, "{skipped_after_noise}");
        assert!((0..100).all(|_| !is_uncompressed(&mut compressor, &uniform)));

        let half = [&noise[..], &uniform[..]].concat();
        let mut count_compressed = |data: &[u8], is_link_busy| {
            (0..100).filter(|_| compressor.compress(data.to_vec(), is_link_busy).1 != 0).count()
        };
        assert_eq!(count_compressed(&uniform, false), 100);
        assert!(count_compressed(&half, false) < 10);
        assert_eq!(count_compressed(&half, true), 100);
    }
}
