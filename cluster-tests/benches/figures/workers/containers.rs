//! A load-balancing cluster of containers, and timed commands on its first node.

use std::fs;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, LabNode, Limit, Program, RunningProgram, User, homing, tighten};
use cluster_tests::programs::BenchProgram;
use serde_json::Value;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::helper::Helper;

/// Whether a command is started natively or under homing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartMode {
    Native,
    /// Started with `homing run`.
    Managed,
    /// Started with `homing run --no-recovery`.
    WithoutRecovery,
}

/// A cluster of [`NODES`] identical containers with their agents.
pub(super) struct Containers {
    lab: Lab,
    /// A virtual core that often halts needs up to 1.6 times the CPU time for the same work. One node under a quota
    /// halts more than four, which would inflate every speed-up.
    _awake: Option<Helper>,
}

impl Containers {
    /// Starts the cluster. The CPU quota of each node is in thousandths of a core.
    pub(super) fn new(bench: &Bench, quota: Option<u32>) -> Result<Containers> {
        let lab = Lab::on_tmpfs(Backend::Containers, NODES)?;
        if let Some(thousandths) = quota {
            lab.nodes().iter().try_for_each(|node| tighten(node.init_pid(), Limit::Cpu(thousandths)))?;
        }
        lab.start_balancing(&["--speed", "1"])?;
        let awake = quota.map(|_| Helper::start(bench, BenchProgram::Awake, &[])).transpose()?;
        Ok(Containers { lab, _awake: awake })
    }

    pub(super) fn nodes(&self) -> &[LabNode] {
        self.lab.nodes()
    }

    /// Writes a file in the directory where commands run, on every node.
    pub(super) fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = format!("{}/{name}", User::Worker.home());
        Ok(self.nodes().iter().try_for_each(|node| node.write_file(&path, text.as_bytes()))?)
    }

    /// Starts a command, and returns it with its start time in milliseconds since 1970.
    ///
    /// Times are taken inside the container, because `docker exec` takes long and its time varies.
    pub(super) fn start(&self, start: StartMode, command: &str) -> Result<(RunningProgram, f64)> {
        start_on(self.lab.node(1), start, command)
    }

    /// Runs a command that must succeed, and returns the milliseconds that it took.
    pub(super) fn time_ms(&self, start: StartMode, command: &str) -> Result<f64> {
        finish_ms(self.start(start, command)?, command)
    }

    /// Runs a command natively on all nodes at once, and returns the milliseconds that it took on each.
    pub(super) fn time_on_all_ms(&self, command: &str) -> Result<Vec<f64>> {
        let started = self.nodes().iter().map(|node| start_on(node, StartMode::Native, command));
        started.collect::<Result<Vec<_>>>()?.into_iter().map(|one| finish_ms(one, command)).collect()
    }

    /// Returns the first node's event log. The query runs outside the CPU quota.
    pub(super) fn events(&self) -> Result<Vec<Value>> {
        let output = self.lab.node(1).homing(&["events", "--json"])?.output;
        let events = serde_json::Deserializer::from_slice(&output).into_iter::<Value>();
        Ok(events.collect::<serde_json::Result<Vec<Value>>>()?)
    }

    /// Returns the CPU time that the first node's container has used.
    pub(super) fn home_cpu_ms(&self) -> Result<f64> {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", self.lab.node(1).init_pid()))?;
        let path_after = |marker| groups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        if let Some(path) = path_after("cpuacct:") {
            let usage_ns = fs::read_to_string(format!("/sys/fs/cgroup/cpuacct{path}/cpuacct.usage"))?;
            return Ok(usage_ns.trim().parse::<f64>()? / 1e6);
        }
        let path = path_after("0::").ok_or("the container has no cgroup")?;
        let stat = fs::read_to_string(format!("/sys/fs/cgroup{path}/cpu.stat"))?;
        let usage_us = stat.lines().find_map(|line| line.strip_prefix("usage_usec "));
        Ok(usage_us.ok_or("cpu.stat has no usage")?.parse::<f64>()? / 1e3)
    }

    /// Returns the host PID of the first node's agent.
    pub(super) fn agent_pid(&self) -> Result<u32> {
        Ok(self.lab.node(1).agent_pid().ok_or("the first node has no agent")?)
    }
}

fn start_on(node: &LabNode, start: StartMode, command: &str) -> Result<(RunningProgram, f64)> {
    let prefix = match start {
        StartMode::Native => String::new(),
        StartMode::Managed => format!("{} run --", homing()?.display()),
        StartMode::WithoutRecovery => format!("{} run --no-recovery --", homing()?.display()),
    };
    let script = format!("cd && echo $EPOCHREALTIME && {prefix} {command} >&2 && echo $EPOCHREALTIME");
    let running = node.exec(&Program::new("bash").args(&["-c", &script]))?;
    running.wait_for_output(WAIT_TIMEOUT, |output| output.contains(&b'\n'))?;
    let started_unix_ms = unix_ms(String::from_utf8(running.output())?.lines().next())?;
    Ok((running, started_unix_ms))
}

fn finish_ms((running, started_unix_ms): (RunningProgram, f64), command: &str) -> Result<f64> {
    let finished = running.finish(RUN_TIMEOUT)?;
    if finished.code != 0 {
        let stderr = String::from_utf8_lossy(&finished.stderr);
        return Err(format!("{command} exited with {}: {stderr}", finished.code).into());
    }
    Ok(unix_ms(finished.text().lines().nth(1))? - started_unix_ms)
}

fn unix_ms(line: Option<&str>) -> Result<f64> {
    Ok(line.ok_or("the command printed no time")?.parse::<f64>()? * 1000.0)
}

pub(super) const NODES: u8 = 4;

/// Timeout of a command, long enough for the longest workload even if none of its workers migrates.
const RUN_TIMEOUT: Duration = Duration::from_secs(900);
