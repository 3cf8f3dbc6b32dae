//! Compares direct channels with the same programs using forwarded calls, running natively, and running at home with
//! only the seccomp traps.

use cluster_tests::lab::{Backend, Program, User, homing};
use cluster_tests::programs::BenchProgram;
use cluster_tests::support::cluster;
use tempfile::TempDir;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    // One home and three guests.
    let lab = cluster(Backend::Namespaces, 4);
    lab.node(1).install(&BenchProgram::Traps.build(TempDir::new()?.path())?, "/tmp/traps")?;
    let (homing, size) = (homing()?, bench.pick("128", "1024"));
    let mut samples = RUNS.map(|_| Sample::default());
    for _ in 0..bench.pick(1, 3) {
        for ([load, mode], sample) in RUNS.iter().zip(&mut samples) {
            let args = ["-c", include_str!("ways.py"), &homing.to_string_lossy(), load, mode, size];
            let finished = lab
                .node(1)
                .exec(&Program::new("python3").args(&args).user(User::Worker))?
                .finish(WAIT_TIMEOUT * 3)?;
            sample.push(
                finished
                    .text()
                    .parse()
                    .map_err(|_| format!("{load}: {}", String::from_utf8_lossy(&finished.stderr)))?,
            );
        }
    }
    let [
        tools,
        tools_forwarded,
        blocks,
        blocks_forwarded,
        redis,
        redis_forwarded,
        redis_native,
        redis_trapped,
    ] = samples;
    let pipeline = |label, direct, forwarded| {
        Row::new(label, Unit::MegabytesPerSecond, direct)
            .against("forwarded", forwarded)
            .goal(Goal::AtLeast(2.0))
    };
    let rows = vec![
        pipeline("yes | head | sha256sum on three guests", tools, &tools_forwarded),
        pipeline("three stages with calls of 64 KiB", blocks, &blocks_forwarded),
        Row::new("redis request, 20 clients on the same guest", Unit::Micros, redis.clone())
            .against("native", &redis_native)
            .goal(Goal::AtMost(2.0)),
        Row::new("the same", Unit::Micros, redis).against("forwarded", &redis_forwarded),
        Row::new("at home, with only the seccomp traps", Unit::Micros, redis_trapped)
            .against("native", &redis_native),
    ];
    Ok(Section { name: "Direct channels", rows })
}

const RUNS: [[&str; 2]; 8] = [
    ["tools", "direct"],
    ["tools", "forwarded"],
    ["blocks", "direct"],
    ["blocks", "forwarded"],
    ["redis", "direct"],
    ["redis", "forwarded"],
    ["redis", "native"],
    ["redis", "trapped"],
];
