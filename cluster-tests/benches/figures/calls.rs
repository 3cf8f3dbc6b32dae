//! Measures the cost of a forwarded system call, compared with a TCP round trip between two processes.

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, MeasuredProgram, Result};
use crate::peers;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Collects the program's own call timings, away and at home, alternating with the TCP ping-pong.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    bench.lab.node(1).write_file(FILE, &vec![b'x'; FILE_BYTES])?;
    let mut native = bench.start(BenchProgram::Calls, &[FILE])?;
    let mut away = bench.start_managed(BenchProgram::Calls, &[FILE])?;
    bench.migrate(&away, "n2")?;
    let mut returned = bench.start_managed(BenchProgram::Calls, &[FILE])?;
    bench.migrate(&returned, "n2")?;
    bench.migrate(&returned, "home")?;

    let mut tcp = LatencySamples::default();
    let mut kinds: Vec<(CallKind, LatencySamples, LatencySamples)> =
        KINDS.iter().map(|kind| (*kind, LatencySamples::default(), LatencySamples::default())).collect();
    let mut plain = [Sample::default(), Sample::default()];
    for _ in 0..bench.pick(3, 9) {
        tcp.add(peers::ping_pong(bench.pick(5_000, 20_000))?);
        for (kind, at_guest, at_home) in &mut kinds {
            at_guest.add(time_calls(&mut away, *kind, bench.pick(kind.count / 5, kind.count))?);
            at_home.add(time_calls(&mut native, *kind, kind.count)?);
        }
        plain[0].push(time_calls(&mut native, NATIVE_GETPPID, NATIVE_GETPPID.count)?.mean_us);
        plain[1].push(time_calls(&mut returned, NATIVE_GETPPID, NATIVE_GETPPID.count)?.mean_us);
    }
    let mut rows = Vec::new();
    for (kind, at_guest, at_home) in &kinds {
        let row = Row::new(kind.label, Unit::Micros, at_guest.p50_us.clone());
        if kind.name == "getppid" {
            rows.push(row.against("TCP ping-pong", &tcp.p50_us).goal(Goal::AtMost(3.0)));
            let p99 = Row::new("  99th percentile", Unit::Micros, at_guest.p99_us.clone());
            rows.push(p99.against("TCP ping-pong", &tcp.p99_us));
        } else {
            rows.push(row.against("native", &at_home.p50_us));
        }
        if kind.bytes > 0 {
            let rate = |times: &LatencySamples| times.mean_us.inverse().scaled(kind.bytes as f64);
            let row = Row::new("  throughput", Unit::MegabytesPerSecond, rate(at_guest));
            rows.push(row.against("native", &rate(at_home)));
        }
    }
    let [before, after] = plain;
    rows.push(Row::new("getppid after returning home", Unit::Micros, after).against("native", &before));
    Ok(Section { name: "Forwarded system calls", rows })
}

/// Latency statistics of one batch of calls.
pub(crate) struct Latency {
    pub(crate) mean_us: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

#[derive(Default)]
struct LatencySamples {
    mean_us: Sample,
    p50_us: Sample,
    p99_us: Sample,
}

impl LatencySamples {
    fn add(&mut self, latency: Latency) {
        self.mean_us.push(latency.mean_us);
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
    bytes: u32,
}

pub(crate) const KINDS: [CallKind; 4] = [
    CallKind { name: "getppid", label: "getppid", count: 10_000, bytes: 0 },
    CallKind { name: "read64", label: "read of 64 KiB from a file", count: 2_000, bytes: 64 << 10 },
    CallKind { name: "pipe", label: "1-byte pipe write and read (two calls)", count: 2_000, bytes: 0 },
    CallKind { name: "write4", label: "write of 4 KiB to a file", count: 2_000, bytes: 4 << 10 },
];

/// The call that is timed at home, with a higher count because it is a thousand times faster there.
const NATIVE_GETPPID: CallKind = CallKind { name: "getppid", label: "", count: 200_000, bytes: 0 };

pub(crate) const FILE: &str = "/tmp/data";
pub(crate) const FILE_BYTES: usize = 16 << 20;
