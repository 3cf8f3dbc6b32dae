//! Measures how failures affect migrated programs, and how quickly they recover.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{LabNode, Program, RunningProgram, User, kill, programs_dir};
use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Measures the effects of killed agents, killed wardens and a temporarily cut link.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut rows = killed_agents(bench)?;
    rows.push(roll_back(bench)?);
    rows.push(lost_guest(bench)?);
    rows.extend(healed_link(bench)?);
    Ok(Section { name: "Failures", rows })
}

/// Measures the stalls of a program on a guest while its home's and its guest's agents are killed.
fn killed_agents(bench: &Bench) -> Result<Vec<Row>> {
    let program = bench.start_managed(BenchProgram::Ticks, &["16", "0"])?;
    bench.migrate(&program, "n2")?;
    let (mut before, mut home, mut guest) = (Sample::default(), Sample::default(), Sample::default());
    for _ in 0..bench.pick(3, 15) {
        for (number, sample) in [(1, &mut home), (2, &mut guest)] {
            let node = bench.lab.node(number);
            before.push(program.undisturbed().longest_ms);
            sample.push(program.gaps_while(|| kill_agent(node))?.longest_ms);
            node.start_agent()?;
            bench.lab.wait_for_members()?;
        }
    }
    let row = |what: &str, sample| Row::new(what, Unit::Millis, sample);
    Ok(vec![
        row("longest pause of a migrated program in 0.3 s", before),
        row("  when the home agent is killed", home),
        row("  when the guest agent is killed", guest),
    ])
}

/// Measures a rollback: the target's warden dies after the commit but before the start, so the program resumes on the
/// source.
fn roll_back(bench: &Bench) -> Result<Row> {
    let program = bench.start_managed(BenchProgram::Ticks, &["16", "0"])?;
    bench.migrate(&program, "n2")?;
    let node = bench.lab.node(3);
    kill_agent(node)?;
    node.start_agent_with(&[], &[("HOMING_FAIL", "guest.start:kill")])?;
    bench.lab.wait_for_members()?;
    let mut gap = Sample::default();
    for _ in 0..bench.pick(3, 15) {
        let hop = || match bench.migrate(&program, "n3") {
            Ok(_) => Err("the move succeeded although the target's warden should have died".into()),
            Err(_) => Ok(()),
        };
        gap.push(program.gaps_while(hop)?.longest_ms);
    }
    kill_agent(node)?;
    node.start_agent()?;
    bench.lab.wait_for_members()?;
    Ok(Row::new("pause of a rollback after the commit", Unit::Millis, gap).goal(Goal::AtMost(2000.0)))
}

/// Measures the time from the death of the body's guest warden until the job exits.
fn lost_guest(bench: &Bench) -> Result<Row> {
    let mut exit_delays = Sample::default();
    for _ in 0..bench.pick(3, 15) {
        let job =
            start_on_guest(bench, &Program::new("sleep").args(&["1000"]).env("HOMING_RECOVERY", "off"))?;
        kill(bench.lab.node(2).guest_wardens().into_iter().min().ok_or("no guest warden is running on n2")?);
        let killed = Instant::now();
        let finished = job.finish(WAIT_TIMEOUT)?;
        exit_delays.push(killed.elapsed().as_secs_f64() * 1e3);
        if finished.code != JOB_LOST {
            return Err(format!("the job exited with unexpected code {}", finished.code).into());
        }
    }
    Ok(Row::new("from losing a body until its job ends", Unit::Millis, exit_delays)
        .goal(Goal::AtMost(5000.0)))
}

/// Measures the time from healing a one-second link cut until the next call of a program that makes calls continuously.
fn healed_link(bench: &Bench) -> Result<Vec<Row>> {
    if std::process::Command::new("nft").arg("--version").output().is_err() {
        return Ok(Vec::new());
    }
    let (home, guest) = (bench.lab.node(1), bench.lab.node(2));
    home.install(&programs_dir()?.join("ledger"), "/tmp/ledger")?;
    let job = start_on_guest(bench, &Program::new("/tmp/ledger").args(&["/tmp/records", "100000000"]))?;
    let written = || job.output_so_far().len();
    let mut first = Sample::default();
    for _ in 0..bench.pick(5, 50) {
        nft(guest, CUT)?;
        thread::sleep(CUT_TIME);
        let before = written();
        let healed = Instant::now();
        nft(guest, HEAL)?;
        while written() == before {
            if healed.elapsed() > WAIT_TIMEOUT {
                return Err("the program did not resume after the link was healed".into());
            }
            thread::sleep(POLL_INTERVAL);
        }
        first.push(healed.elapsed().as_secs_f64() * 1e3);
        thread::sleep(RECOVERY_PAUSE);
    }
    let slow = [first.quantile(0.99)].into_iter().collect();
    Ok(vec![
        Row::new("from link recovery until the first call", Unit::Millis, first),
        Row::new("  99 of 100", Unit::Millis, slow).goal(Goal::AtMost(500.0)),
    ])
}

/// Starts a program at home and migrates it to `n2`.
fn start_on_guest(bench: &Bench, program: &Program) -> Result<RunningProgram> {
    let job = bench.lab.node(1).exec(&program.clone().user(User::Worker))?;
    let moved = bench.lab.node(1).homing(&["move", &job.pid().to_string(), "n2"])?;
    match moved.code {
        0 => Ok(job),
        _ => Err(String::from_utf8_lossy(&moved.stderr).into_owned().into()),
    }
}

pub(crate) fn kill_agent(node: &LabNode) -> Result<()> {
    kill(node.agent_pid().ok_or("the node has no running agent")?);
    let killed = Instant::now();
    while node.agent_pid().is_some() {
        if killed.elapsed() > WAIT_TIMEOUT {
            return Err("the agent did not exit after SIGKILL".into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn nft(node: &LabNode, rules: &str) -> Result<()> {
    let done = node.exec(&Program::new("nft").args(&[rules]).user(User::Root))?.finish(WAIT_TIMEOUT)?;
    match done.code {
        0 => Ok(()),
        _ => Err(format!("nft {rules}: {}", String::from_utf8_lossy(&done.stderr)).into()),
    }
}

/// nftables rules that drop all UDP traffic to and from the node.
const CUT: &str = "table inet cut {
chain input { type filter hook input priority 0; meta l4proto udp drop; }
chain output { type filter hook output priority 0; meta l4proto udp drop; }
}";
const HEAL: &str = "delete table inet cut";

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;
const CUT_TIME: Duration = Duration::from_secs(1);

/// Pause between two cuts, to let the packets lost in the previous one be retransmitted.
const RECOVERY_PAUSE: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_micros(200);
