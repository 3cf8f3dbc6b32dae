//! Measures `homing top` on a pseudoterminal, against a mock agent with a large cluster.

use std::ffi::OsStr;
use std::time::Duration;

use crate::fixture::{Bench, Result};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};
use agent::MockAgent;
use session::Session;

mod agent;
mod model;
mod session;

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let cpu_period = Duration::from_secs(bench.pick(2, 6));
    let one = |value: f64| Sample::from_iter([value]);
    let mut rows = Vec::new();
    for &(name, keys) in &VIEWS[..bench.pick(3, VIEWS.len())] {
        let cpu_percent = {
            let agent = MockAgent::start(true)?;
            let percent = open_view(&agent, keys)?.0.cpu_percent(cpu_period)?;
            agent.check_requests(keys.contains(&ENTER))?;
            percent
        };
        // With constant data, all output is the reply to a key. The dashboard still fetches everything as often.
        let agent = MockAgent::start(false)?;
        let (mut session, mut latencies) = open_view(&agent, keys)?;
        let idle_bytes = session.read_for(Duration::from_secs(bench.pick(1, 2)))?;
        // The selection may start on the last row, where only one of the keys has an effect.
        session.press(DOWN)?;
        session.press(UP)?;
        session.read_for(KEY_INTERVAL)?;
        for key in [DOWN, UP].repeat(bench.pick(3, 9)) {
            latencies.push(session.time_key(key)?);
            session.read_for(KEY_INTERVAL)?;
        }
        let worst = latencies.range().1;
        rows.extend([
            Row::new(format!("{name}: share of a core"), Unit::Percent, one(cpu_percent))
                .goal(Goal::AtMost(3.0)),
            Row::new("  from a key to the end of its frame", Unit::Millis, latencies),
            Row::new("  the slowest key", Unit::Millis, one(worst)).goal(Goal::AtMost(50.0)),
            Row::new("  written while the data is unchanged", Unit::Bytes, one(idle_bytes as f64))
                .goal(Goal::AtMost(0.0)),
        ]);
    }
    let mut peer = Session::start(&["top", "-d1"].map(OsStr::new))?;
    peer.read_for(SETTLING_TIME)?;
    rows.push(Row::new(
        "procps `top -d1`: share of a core",
        Unit::Percent,
        one(peer.cpu_percent(cpu_period)?),
    ));
    Ok(Section { name: "The dashboard with 64 nodes, 5,000 processes and arrays of 10,000 tasks", rows })
}

/// Starts the dashboard and presses `keys`. Returns it once all its data has arrived, with the milliseconds of each key.
fn open_view(agent: &MockAgent, keys: &[&str]) -> Result<(Session, Sample)> {
    let (homing, socket, directory) = (cluster_tests::lab::homing()?, agent.socket(), agent.directory());
    let mut session = Session::start(&[
        homing.as_os_str(),
        OsStr::new("top"),
        OsStr::new("--socket"),
        socket.as_os_str(),
        OsStr::new("--run-dir"),
        directory.as_os_str(),
    ])?;
    session.wait_for_frame()?;
    let mut latencies = Sample::default();
    for key in keys {
        session.read_for(FIRST_DATA_TIME)?;
        latencies.push(session.time_key(key)?);
    }
    session.read_for(SETTLING_TIME)?;
    Ok((session, latencies))
}

/// Each view, and the keys that lead to it from the first screen of root.
const VIEWS: [(&str, &[&str]); 5] = [
    ("Cluster", &[]),
    ("Jobs, with an array open", &["2", ENTER]),
    ("Processes", &["3"]),
    ("Flows", &["4"]),
    ("Events", &["5"]),
];

const ENTER: &str = "\r";
const UP: &str = "\x1b[A";
const DOWN: &str = "\x1b[B";

/// Pause between two keys. It does not divide a second, so that keys meet all phases of the dashboard's refreshes.
const KEY_INTERVAL: Duration = Duration::from_millis(73);

/// Time in which the dashboard receives the jobs and the command lines.
const FIRST_DATA_TIME: Duration = Duration::from_millis(500);

/// Time in which the dashboard receives the data of a view, including the second sample of the flows.
const SETTLING_TIME: Duration = Duration::from_millis(1500);
