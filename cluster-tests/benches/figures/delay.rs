//! Repeats the benchmarks of calls, process starts and memory transfer on links with longer round trips.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use cluster_tests::programs::BenchProgram;

use crate::calls::{self, GETPPID, LSEEK, MESSAGE_BYTES, READ, WRITE};
use crate::fixture::{Bench, Result, host_path, path};
use crate::link::Qdisc;
use crate::sample::Sample;
use crate::table::{Row, Section, Unit};
use crate::{bulk, peers, spawn};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = Vec::new();
    for nominal_us in [200.0, 1000.0] {
        let direct_us = round_trip_us(bench)?;
        // Timers fire late, so a first attempt measures how much to subtract.
        let excess_us = with_delay(bench, nominal_us, |_| round_trip_us(bench))? - direct_us - nominal_us;
        rows.extend(with_delay(bench, (nominal_us - excess_us).max(0.0), |method| {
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
    let mut away = calls::start_away(bench)?;
    for kind in [GETPPID, LSEEK, READ, WRITE] {
        let [median, _] = calls::against_tls(bench, &mut away, kind, bench.pick(40, 100))?;
        rows.push(median);
    }
    rows.push(spawn::fork_and_exec(bench)?);
    rows.extend(bulk::against_tls(bench, bench.pick(64, 1024), bench.pick(1, 3))?);
    Ok(rows)
}

/// Returns the lowest of five medians, because other work on the machine only makes a round trip longer.
fn round_trip_us(bench: &Bench) -> Result<f64> {
    (0..5).try_fold(f64::INFINITY, |lowest, _| {
        Ok(lowest.min(peers::ping_pong(bench, MESSAGE_BYTES, MESSAGE_BYTES, 300)?.p50_us))
    })
}

/// Runs `work` while round trips between `n1` and `n2` take `added_us` longer, and passes it the name of the method.
fn with_delay<T>(bench: &Bench, added_us: f64, work: impl FnOnce(&str) -> Result<T>) -> Result<T> {
    let one_way_us = format!("{:.0}", added_us / 2.0);
    let delay = format!("{one_way_us}us");
    let netem = ["netem", "delay", &delay, "limit", QUEUE_PACKETS];
    if let Ok(_at_home) = Qdisc::add(bench.lab.node(1), &netem) {
        let _at_guest = Qdisc::add(bench.lab.node(2), &netem)?;
        return work("netem");
    }
    let _line = DelayLine::start(bench, &one_way_us)?;
    work("TUN")
}

/// A process that carries the packets between `n1` and `n2`. Its devices and their routes disappear when it is dropped.
struct DelayLine(Child);

impl DelayLine {
    fn start(bench: &Bench, one_way_us: &str) -> Result<DelayLine> {
        let (home, guest) = (bench.lab.node(1), bench.lab.node(2));
        let mut command = Command::new(host_path(home, &path(BenchProgram::Delay)));
        command.arg(one_way_us).args([home, guest].map(|node| node.init_pid().to_string()));
        let mut line = DelayLine(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let output = line.0.stdout.take().ok_or("the delay line's stdout is not a pipe")?;
        BufReader::new(output).lines().next().ok_or("the delay line did not start")??;
        for node in [home, guest] {
            node.run(&["ip", "link", "set", "delay0", "txqueuelen", QUEUE_PACKETS, "up"])?;
        }
        for (node, other) in [(home, guest), (guest, home)] {
            let (from, to) = (node.address().to_string(), other.address().to_string());
            node.run(&["ip", "route", "add", &to, "dev", "delay0", "src", &from])?;
        }
        Ok(line)
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        // Waiting closes its standard input, which makes it exit.
        let _ = self.0.wait();
    }
}

const QUEUE_PACKETS: &str = "10000";
