//! Repeats the benchmarks of calls, process starts and memory transfer on links with longer round trips.

use cluster_tests::lab::LabNode;
use cluster_tests::programs::BenchProgram;

use crate::calls::{self, GETPPID, LARGE_READ, LARGE_WRITE, LSEEK, MESSAGE_BYTES, READ, WRITE};
use crate::fixture::{Bench, Result};
use crate::helper::Helper;
use crate::link::Qdisc;
use crate::sample::Sample;
use crate::table::{Row, Section, Unit};
use crate::{bulk, peers, spawn};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = Vec::new();
    for nominal_us in [200.0, 1000.0] {
        let direct_us = round_trip_us(bench)?;
        rows.extend(with_delay(bench, &bench.lab.nodes()[..2], calibrate(bench, nominal_us)?, |method| {
            let added = Sample::from_iter([round_trip_us(bench)? - direct_us]);
            let what = format!("{nominal_us} us added to the round trip by {method}: measured");
            let mut group = vec![Row::new(what, Unit::Micros, added)];
            group.extend(
                measure(bench)?.into_iter().map(|row| Row { what: format!("  {}", row.what), ..row }),
            );
            Ok(group)
        })?);
    }
    Ok(Section { name: "Links with delay", rows })
}

fn measure(bench: &Bench) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut away = calls::start_forwarding(bench)?;
    for kind in [GETPPID, LSEEK, READ, WRITE, LARGE_READ, LARGE_WRITE] {
        let count = bench.pick(40, 100).min(kind.count / 3);
        let [median, _] = calls::against_tls(bench, &mut away, kind, count)?;
        rows.push(median);
    }
    rows.extend(calls::with_file_cache(bench, bench.pick(100, 300))?);
    rows.push(spawn::fork_and_exec(bench)?);
    rows.extend(bulk::against_tls(bench, bench.pick(64, 1024), bench.pick(1, 3))?);
    Ok(rows)
}

/// Returns the delay to request so that a round trip takes `nominal_us` longer. It is less, because timers fire late.
pub(crate) fn calibrate(bench: &Bench, nominal_us: f64) -> Result<f64> {
    let direct_us = round_trip_us(bench)?;
    let delayed_us = with_delay(bench, &bench.lab.nodes()[..2], nominal_us, |_| round_trip_us(bench))?;
    let excess_us = delayed_us - direct_us - nominal_us;
    Ok((nominal_us - excess_us).max(0.0))
}

/// Returns the lowest of five medians, because other work on the machine only makes a round trip longer.
fn round_trip_us(bench: &Bench) -> Result<f64> {
    (0..5).try_fold(f64::INFINITY, |lowest, _| {
        Ok(lowest.min(peers::ping_pong(bench, MESSAGE_BYTES, MESSAGE_BYTES, 300)?.p50_us))
    })
}

/// Runs `work` while round trips between the first of `nodes` and the others take `added_us` longer, and passes it the
/// name of the method.
pub(crate) fn with_delay<T>(
    bench: &Bench,
    nodes: &[LabNode],
    added_us: f64,
    work: impl FnOnce(&str) -> Result<T>,
) -> Result<T> {
    let (home, guests) = nodes.split_first().ok_or("no nodes to delay")?;
    let one_way_us = format!("{:.0}", added_us / 2.0);
    let delay = format!("{one_way_us}us");
    let netem = ["netem", "delay", &delay, "limit", QUEUE_PACKETS];
    if let Ok(_at_home) = Qdisc::add(home, &netem) {
        let _at_guests = guests.iter().map(|guest| Qdisc::add(guest, &netem)).collect::<Result<Vec<_>>>()?;
        return work("netem");
    }
    let lines = guests.iter().map(|guest| start_delay_line(bench, home, guest, &one_way_us));
    let _lines = lines.collect::<Result<Vec<_>>>()?;
    work("TUN")
}

/// Starts a process that carries the packets between two nodes. Its devices and their routes disappear with it.
fn start_delay_line(bench: &Bench, home: &LabNode, guest: &LabNode, one_way_us: &str) -> Result<Helper> {
    let device = format!("delay-{}", guest.name());
    let [home_pid, guest_pid] = [home, guest].map(|node| node.init_pid().to_string());
    let line = Helper::start(bench, BenchProgram::Delay, &[one_way_us, &device, &home_pid, &guest_pid])?;
    for node in [home, guest] {
        node.run(&["ip", "link", "set", &device, "txqueuelen", QUEUE_PACKETS, "up"])?;
    }
    for (node, other) in [(home, guest), (guest, home)] {
        let (from, to) = (node.address().to_string(), other.address().to_string());
        node.run(&["ip", "route", "add", &to, "dev", &device, "src", &from])?;
    }
    Ok(line)
}

const QUEUE_PACKETS: &str = "10000";
