//! Page compression for transfers: LZ4 if it saves at least 10 %, raw data otherwise.

use std::io;

/// Compresses the page batches of one process, and backs off when the data is incompressible.
#[derive(Debug, Default)]
pub struct Compressor {
    buffer: Vec<u8>,
    /// Number of page batches to send uncompressed after an incompressible one.
    backoff_batches: u32,
    /// Number of further page batches to send without trying to compress them.
    raw_batches_left: u32,
}

impl Compressor {
    /// Compresses a batch. Also returns the uncompressed size, or 0 if the batch was left uncompressed.
    #[must_use]
    pub fn compress(&mut self, data: Vec<u8>) -> (Vec<u8>, u32) {
        if self.raw_batches_left > 0 {
            self.raw_batches_left -= 1;
            return (data, 0);
        }
        let buffer_bytes = lz4_flex::block::get_maximum_output_size(data.len());
        if self.buffer.len() < buffer_bytes {
            self.buffer.resize(buffer_bytes, 0);
        }
        let compressed = lz4_flex::block::compress_into(&data, &mut self.buffer);
        match (compressed, u32::try_from(data.len())) {
            (Ok(compressed), Ok(size)) if compressed * 10 <= data.len() * 9 => {
                self.backoff_batches = 0;
                (self.buffer[..compressed].to_vec(), size)
            }
            _ => {
                self.backoff_batches = (2 * self.backoff_batches + 1).min(BACKOFF_BATCHES_MAX);
                self.raw_batches_left = self.backoff_batches;
                (data, 0)
            }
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
const BACKOFF_BATCHES_MAX: u32 = 15;

#[cfg(test)]
mod tests {
    use super::*;

    fn compress(data: Vec<u8>) -> (Vec<u8>, u32) {
        Compressor::default().compress(data)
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
            |compressor: &mut Compressor, data: &[u8]| compressor.compress(data.to_vec()).1 == 0;
        assert!((0..100).all(|_| is_uncompressed(&mut compressor, &noise)));
        let skipped_after_noise = (0..100).take_while(|_| is_uncompressed(&mut compressor, &uniform)).count();
        assert!(skipped_after_noise <= BACKOFF_BATCHES_MAX as usize, "{skipped_after_noise}");
        assert!((0..100).all(|_| !is_uncompressed(&mut compressor, &uniform)));
    }
}
