//! Measures a migration on a link of 1 Gbit/s, and the calls of another program that share the link with it.

use std::thread;
use std::time::Duration;

use cluster_tests::lab::LabNode;
use cluster_tests::programs::BenchProgram;

use crate::calls::{self, LSEEK};
use crate::fixture::{Bench, MeasuredProgram, Result, prefault_memory};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mebibytes: usize = bench.pick(256, 1024);
    let shape = ["tbf", "rate", "1gbit", "burst", "256k", "latency", "20ms"];
    let _shaped = [Qdisc::add(bench.lab.node(1), &shape)?, Qdisc::add(bench.lab.node(2), &shape)?];
    let mut caller = calls::start_away(bench)?;
    let [mut whole, mut link, mut idle, mut median, mut tail] = <[Sample; 5]>::default();
    for _ in 0..bench.pick(1, 3) {
        prefault_memory(mebibytes * 2);
        let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
        let before = (0..IDLE_CALLS).map(|_| time_call(&mut caller)).collect::<Result<Sample>>()?;
        let (whole_ms, during) = migrate_beside(bench, program.pid(), &mut caller)?;
        whole.push(whole_ms);
        link.push((mebibytes << 20) as f64 / LINK_BYTES_PER_MS);
        idle.push(before.median());
        median.push(during.median() - before.median());
        tail.push(during.quantile(0.99) - before.median());
    }
    let whole = Row::new(format!("{mebibytes} MiB of random bytes, home -> B"), Unit::Millis, whole);
    let rows = vec![
        whole.against("the link's time", &link).goal(Goal::AtMost(1.1)),
        Row::new("a call on the idle link", Unit::Millis, idle),
        Row::new("  added during the migration", Unit::Millis, median).goal(Goal::AtMost(5.0)),
        Row::new("  added, 99th percentile", Unit::Millis, tail),
    ];
    Ok(Section { name: "A link of 1 Gbit/s with a queue of 20 ms", rows })
}

/// Migrates process `pid` while `caller` makes calls. Returns the milliseconds of the migration and of each call.
fn migrate_beside(bench: &Bench, pid: u32, caller: &mut MeasuredProgram) -> Result<(f64, Sample)> {
    thread::scope(|scope| -> Result<(f64, Sample)> {
        let migration = scope.spawn(move || bench.migrate_pid(pid, "n2").map_err(|error| error.to_string()));
        let mut times = Sample::default();
        while !migration.is_finished() {
            times.push(time_call(caller)?);
        }
        let report = migration.join().map_err(|_| "the migration's thread panicked")??;
        Ok((report.total_us as f64 / 1e3, times))
    })
}

/// Returns the milliseconds of one call. Calls are spaced out, so that they take little CPU time from the migration.
fn time_call(caller: &mut MeasuredProgram) -> Result<f64> {
    thread::sleep(CALL_INTERVAL);
    Ok(calls::time_calls(caller, LSEEK, 1)?.p50_us / 1e3)
}

/// A queueing discipline for the packets that a node sends, removed when dropped.
pub(crate) struct Qdisc<'a>(&'a LabNode);

impl<'a> Qdisc<'a> {
    pub(crate) fn add(node: &'a LabNode, args: &[&str]) -> Result<Qdisc<'a>> {
        let mut command = vec!["tc", "qdisc", "add", "dev", "eth0", "root"];
        command.extend(args);
        node.run(&command)?;
        Ok(Qdisc(node))
    }
}

impl Drop for Qdisc<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.run(&["tc", "qdisc", "del", "dev", "eth0", "root"]) {
            eprintln!("the link stays shaped for the following sections: {error}");
        }
    }
}

/// Headers count against the migration: at an MTU of 1500 they take about 5 % of the link.
const LINK_BYTES_PER_MS: f64 = 125e3;
const IDLE_CALLS: usize = 50;
const CALL_INTERVAL: Duration = Duration::from_millis(10);
