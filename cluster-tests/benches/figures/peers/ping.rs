//! Baseline for latency: requests from `n2` and replies from `n1`, like the calls of a migrated program.

use std::io::{Read, Write};
use std::time::Instant;

use super::tls::run_pair;
use crate::calls::Latency;
use crate::fixture::{Bench, Result};
use crate::sample::Sample;

/// Measures `count` round trips through TCP with TLS between two new processes.
pub(crate) fn ping_pong(
    bench: &Bench,
    request_bytes: usize,
    reply_bytes: usize,
    count: u32,
) -> Result<Latency> {
    let (request, reply, count) = (request_bytes.to_string(), reply_bytes.to_string(), count.to_string());
    let (home, guest) = (bench.lab.node(1), bench.lab.node(2));
    let output = run_pair(home, &["echo", &request, &reply], guest, &["ping", &request, &reply, &count])?;
    let numbers: Vec<f64> = output.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    let [mean_us, p50_us, p99_us] = numbers[..] else {
        return Err(format!("unexpected output from the ping process: {output}").into());
    };
    Ok(Latency { mean_us, p50_us, p99_us })
}

/// Replies to each request until the connection closes.
pub(super) fn echo(mut stream: impl Read + Write, request_bytes: usize, reply_bytes: usize) -> Result<()> {
    let (mut request, reply) = (vec![0; request_bytes], vec![7; reply_bytes]);
    while stream.read_exact(&mut request).is_ok() {
        stream.write_all(&reply)?;
        stream.flush()?;
    }
    Ok(())
}

/// Prints the mean, median and 99th percentile of the round-trip times.
pub(super) fn ping(
    mut stream: impl Read + Write,
    request_bytes: usize,
    reply_bytes: usize,
    count: u32,
) -> Result<()> {
    let (request, mut reply) = (vec![7; request_bytes], vec![0; reply_bytes]);
    let mut round_trip = || -> Result<f64> {
        let before = Instant::now();
        stream.write_all(&request)?;
        stream.flush()?;
        stream.read_exact(&mut reply)?;
        Ok(before.elapsed().as_secs_f64() * 1e6)
    };
    // Exclude the handshake from the measurement.
    round_trip()?;
    let started = Instant::now();
    let times = (0..count).map(|_| round_trip()).collect::<Result<Sample>>()?;
    let mean = started.elapsed().as_secs_f64() * 1e6 / f64::from(count);
    println!("{mean} {} {}", times.median(), times.quantile(0.99));
    Ok(())
}
