//! Baseline for bulk transfer between two nodes. Neither end processes the data; each reuses a single buffer.

use std::io::{self, Read, Write};
use std::time::Instant;

use cluster_tests::lab::LabNode;

use super::tls::run_pair;
use crate::fixture::Result;

/// Returns the milliseconds that `bytes` bytes take through TCP with TLS, until the last byte has arrived.
pub(crate) fn bulk(from: &LabNode, to: &LabNode, bytes: usize) -> Result<f64> {
    let seconds: f64 = run_pair(to, &["tls-sink"], from, &["tls-source", &bytes.to_string()])?.parse()?;
    Ok(seconds * 1e3)
}

/// Sends `bytes` bytes, waits for the acknowledgement, and returns the elapsed seconds.
pub(super) fn send_bulk(mut stream: impl Read + Write, bytes: u64) -> Result<f64> {
    let buffer = vec![0x5a; BUFFER_BYTES];
    // Exclude the handshake from the measurement.
    stream.write_all(&bytes.to_le_bytes())?;
    stream.read_exact(&mut [0])?;
    let started = Instant::now();
    let mut left = bytes;
    while left > 0 {
        let count = usize::try_from(left)?.min(buffer.len());
        stream.write_all(&buffer[..count])?;
        left -= count as u64;
    }
    stream.flush()?;
    stream.read_exact(&mut [0])?;
    Ok(started.elapsed().as_secs_f64())
}

pub(super) fn receive_bulk(mut stream: impl Read + Write) -> Result<()> {
    let mut bytes = [0; 8];
    stream.read_exact(&mut bytes)?;
    stream.write_all(&[1])?;
    stream.flush()?;
    let mut left = u64::from_le_bytes(bytes);
    let mut buffer = vec![0; BUFFER_BYTES];
    while left > 0 {
        match stream.read(&mut buffer)? {
            0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            count => left -= count as u64,
        }
    }
    stream.write_all(&[1])?;
    stream.flush()?;
    Ok(())
}

const BUFFER_BYTES: usize = 256 * 1024;
