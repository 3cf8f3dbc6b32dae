//! Measures the cost of a forwarded system call, compared with a round trip through TCP with TLS between the same nodes.

use cluster_tests::lab::{Program, User};
use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, MeasuredProgram, Result, path};
use crate::peers;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Collects the program's own call timings, away and at home.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let (mut native, mut away, mut returned) = (start(bench)?, start_forwarding(bench)?, start_away(bench)?);
    bench.migrate(&returned, "home")?;
    let mut rows = Vec::new();
    for kind in [GETPPID, LSEEK, FSTAT, STAT, READ, WRITE, LARGE_READ, LARGE_WRITE] {
        rows.extend(against_tls(bench, &mut away, kind, bench.pick(kind.count / 5, kind.count))?);
    }
    rows.extend(with_file_cache(bench, bench.pick(200, 1000))?);
    for kind in [GETPPID, READ, WRITE] {
        rows.push(lower_bound(bench, kind)?);
    }
    for kind in [PIPE, SMALL_WRITE] {
        rows.push(against_native(bench, &mut away, &mut native, kind)?);
    }
    let (mut before, mut after) = (Sample::default(), Sample::default());
    for _ in 0..bench.pick(3, 9) {
        before.push(time_calls(&mut native, GETPPID, NATIVE_COUNT)?.mean_us);
        after.push(time_calls(&mut returned, GETPPID, NATIVE_COUNT)?.mean_us);
    }
    rows.push(Row::new("getppid after returning home", Unit::Micros, after).against("native", &before));
    Ok(Section { name: "Forwarded system calls", rows })
}

/// Starts the program that makes the calls, at home.
pub(crate) fn start(bench: &Bench) -> Result<MeasuredProgram> {
    bench.lab.node(1).write_file(FILE, &vec![b'x'; FILE_BYTES])?;
    bench.start(BenchProgram::Calls, &[FILE])
}

/// Starts the program that makes the calls, and migrates it to `n2`.
pub(crate) fn start_away(bench: &Bench) -> Result<MeasuredProgram> {
    let program = start(bench)?;
    bench.migrate_via_cli(&program, "n2")?;
    Ok(program)
}

/// Like [`start_away`], without the file cache, so that every call is forwarded.
pub(crate) fn start_forwarding(bench: &Bench) -> Result<MeasuredProgram> {
    bench.lab.node(1).write_file(FILE, &vec![b'x'; FILE_BYTES])?;
    let program = Program::new(path(BenchProgram::Calls)).args(&[FILE]).env("HOMING_FILE_CACHE", "off");
    let program = bench.run(&program)?;
    bench.migrate_via_cli(&program, "n2")?;
    Ok(program)
}

/// Measures reads and writes with read-ahead and write-behind. It compares means, because only some of these calls wait
/// for the network.
pub(crate) fn with_file_cache(bench: &Bench, count: u32) -> Result<Vec<Row>> {
    let program = Program::new(path(BenchProgram::Calls)).args(&[USER_FILE]);
    bench.lab.node(1).write_file(USER_FILE, &vec![b'x'; FILE_BYTES])?;
    // Privileged programs get no promises.
    let mut away = bench.run_as(User::Worker, &program)?;
    bench.migrate_via_cli(&away, "n2")?;
    let measure = |kind: CallKind| {
        let (mut calls, mut tls) = (Sample::default(), Sample::default());
        for _ in 0..bench.pick(3, 9) {
            tls.push(peers::ping_pong(bench, kind.request_bytes, kind.reply_bytes, count)?.mean_us);
            calls.push(time_calls(&mut away, kind, count)?.mean_us);
        }
        let row = Row::new(format!("{}, with the file cache, mean", kind.label), Unit::Micros, calls);
        Ok(row.against("TCP with TLS", &tls).goal(Goal::AtMost(1.5)))
    };
    [READ, WRITE].into_iter().map(measure).collect()
}

/// Alternates batches of `count` calls with as many round trips that carry the same bytes. Returns the rows of the
/// median and of the 99th percentile.
pub(crate) fn against_tls(
    bench: &Bench,
    away: &mut MeasuredProgram,
    kind: CallKind,
    count: u32,
) -> Result<[Row; 2]> {
    let (mut calls, mut tls) = (LatencySamples::default(), LatencySamples::default());
    for _ in 0..bench.pick(3, 9) {
        tls.add(peers::ping_pong(bench, kind.request_bytes, kind.reply_bytes, count)?);
        calls.add(time_calls(away, kind, count)?);
    }
    Ok([
        Row::new(kind.label, Unit::Micros, calls.p50_us)
            .against("TCP with TLS", &tls.p50_us)
            .goal(Goal::AtMost(1.5)),
        Row::new("  99th percentile", Unit::Micros, calls.p99_us).against("TCP with TLS", &tls.p99_us),
    ])
}

/// Adds up what any forwarding of a call over QUIC must spend: the trapped call itself, and a round trip with its bytes.
fn lower_bound(bench: &Bench, kind: CallKind) -> Result<Row> {
    let mut trapped = bench.start(BenchProgram::Traps, &[&path(BenchProgram::Calls), FILE])?;
    let (mut bound, mut tls) = (Sample::default(), Sample::default());
    let CallKind { request_bytes, reply_bytes, count, .. } = kind;
    for _ in 0..bench.pick(3, 9) {
        tls.push(peers::ping_pong(bench, request_bytes, reply_bytes, count)?.p50_us);
        let quic_us = peers::quic_ping_pong(bench, request_bytes, reply_bytes, count)?;
        bound.push(quic_us + time_calls(&mut trapped, kind, count)?.p50_us);
    }
    Ok(Row::new(format!("trap and QUIC alone: {}", kind.label), Unit::Micros, bound)
        .against("TCP with TLS", &tls))
}

/// Alternates batches of calls away and at home.
pub(crate) fn against_native(
    bench: &Bench,
    away: &mut MeasuredProgram,
    native: &mut MeasuredProgram,
    kind: CallKind,
) -> Result<Row> {
    let count = bench.pick(kind.count / 3, kind.count);
    let (mut at_guest, mut at_home) = (Sample::default(), Sample::default());
    for _ in 0..bench.pick(3, 9) {
        at_guest.push(time_calls(away, kind, count)?.p50_us);
        at_home.push(time_calls(native, kind, count)?.p50_us);
    }
    Ok(Row::new(kind.label, Unit::Micros, at_guest).against("native", &at_home))
}

/// Latency statistics of one batch of calls.
pub(crate) struct Latency {
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

#[derive(Default)]
struct LatencySamples {
    p50_us: Sample,
    p99_us: Sample,
}

impl LatencySamples {
    fn add(&mut self, latency: Latency) {
        self.p50_us.push(latency.p50_us);
        self.p99_us.push(latency.p99_us);
    }
}

pub(crate) fn time_calls(program: &mut MeasuredProgram, kind: CallKind, count: u32) -> Result<Latency> {
    let reply = program.query(&format!("{} {count}", kind.name))?;
    let [total, p50, p99] = reply[..] else { return Err("expected three numbers from the program".into()) };
    Ok(Latency { mean_us: total / f64::from(count) / 1e3, p50_us: p50 / 1e3, p99_us: p99 / 1e3 })
}

/// A kind of system call that the benchmark program can make.
#[derive(Clone, Copy)]
pub(crate) struct CallKind {
    name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) count: u32,
    /// Size of the baseline's request.
    request_bytes: usize,
    /// Size of the baseline's reply.
    reply_bytes: usize,
}

impl CallKind {
    const fn new(name: &'static str, label: &'static str, count: u32) -> CallKind {
        CallKind { name, label, count, request_bytes: MESSAGE_BYTES, reply_bytes: MESSAGE_BYTES }
    }
}

pub(crate) const GETPPID: CallKind = CallKind::new("getppid", "getppid", 5_000);
pub(crate) const LSEEK: CallKind = CallKind::new("lseek", "lseek", 2_000);
const FSTAT: CallKind = CallKind::new("fstat", "fstat", 2_000);
const STAT: CallKind = CallKind::new("stat", "stat of a path", 2_000);
pub(crate) const READ: CallKind =
    CallKind { reply_bytes: 64 << 10, ..CallKind::new("read64", "read of 64 KiB from a file", 1_000) };
pub(crate) const WRITE: CallKind =
    CallKind { request_bytes: 64 << 10, ..CallKind::new("write64", "write of 64 KiB to a file", 1_000) };
pub(crate) const LARGE_READ: CallKind =
    CallKind { reply_bytes: 4 << 20, ..CallKind::new("read4m", "read of 4 MiB from a file", 25) };
pub(crate) const LARGE_WRITE: CallKind =
    CallKind { request_bytes: 4 << 20, ..CallKind::new("write4m", "write of 4 MiB to a file", 25) };
pub(crate) const PIPE: CallKind = CallKind::new("pipe", "1-byte pipe write and read (two calls)", 1_000);
const SMALL_WRITE: CallKind = CallKind::new("write4", "write of 4 KiB to a file", 1_000);
pub(crate) const FORK: CallKind = CallKind::new("fork", "fork and wait", 30);
pub(crate) const EXEC: CallKind = CallKind::new("exec", "fork, exec of /bin/true and wait", 30);
pub(crate) const ACCESS: CallKind = CallKind::new("access", "atomic addition in shared memory", 1_000);

/// Roughly the size of a forwarded call without buffers.
pub(crate) const MESSAGE_BYTES: usize = 64;

/// Calls in a batch at home, where they are a thousand times faster.
const NATIVE_COUNT: u32 = 200_000;

const FILE: &str = "/tmp/data";
const USER_FILE: &str = "/tmp/user-data";
const FILE_BYTES: usize = 16 << 20;
