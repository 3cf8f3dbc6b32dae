//! Measures how the cost of a recovery point grows with a program's memory.

use std::thread;
use std::time::Duration;

use cluster_tests::programs::BenchProgram;
use machine::procfs;

use crate::failures::kill_agent;
use crate::fixture::{Bench, Result, prefault_memory};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Compares two idle heaps, of which one is ten times the other.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    restart_home_agent(bench, &[("HOMING_FAIL", "points:every 500")])?;
    let mut costs = [PointCost::default(), PointCost::default()];
    let measured = (0..bench.pick(1, 5)).try_for_each(|_| {
        HEAPS_MIB.into_iter().zip(&mut costs).try_for_each(|(mebibytes, cost)| cost.measure(bench, mebibytes))
    });
    restart_home_agent(bench, &[])?;
    measured?;
    let [small, large] = costs;
    let row = |what: &str, unit, sample| Row::new(format!("{} MiB, {what}", HEAPS_MIB[1]), unit, sample);
    let rows = vec![
        row("first point at a guest", Unit::Millis, large.first)
            .against(TENTH, &small.first)
            .goal(Goal::AtMost(11.0)),
        row("later point", Unit::Millis, large.later).against(TENTH, &small.later).goal(Goal::AtMost(11.0)),
        row("memory of both wardens", Unit::Mebibytes, large.wardens_mib).against(TENTH, &small.wardens_mib),
    ];
    Ok(Section { name: "Recovery points: the program's longest pause", rows })
}

#[derive(Default)]
struct PointCost {
    first: Sample,
    later: Sample,
    wardens_mib: Sample,
}

impl PointCost {
    fn measure(&mut self, bench: &Bench, mebibytes: usize) -> Result<()> {
        prefault_memory(mebibytes * 4);
        let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0"])?;
        bench.migrate(&program, "n2")?;
        for sample in [&mut self.first, &mut self.later] {
            let wait = || {
                thread::sleep(OBSERVATION_TIME);
                Ok(())
            };
            sample.push(program.gaps_while(wait)?.longest_ms);
        }
        let wardens = [bench.lab.node(1).home_wardens(), bench.lab.node(2).guest_wardens()].concat();
        let bytes: u64 =
            wardens.into_iter().filter_map(procfs::process).map(|warden| warden.anon_bytes).sum();
        self.wardens_mib.push(bytes as f64 / f64::from(1 << 20));
        bench.migrate(&program, "home").map(drop)
    }
}

fn restart_home_agent(bench: &Bench, env: &[(&str, &str)]) -> Result<()> {
    kill_agent(bench.lab.node(1))?;
    bench.lab.node(1).start_agent_with(&[], env)?;
    Ok(bench.lab.wait_for_members()?)
}

const HEAPS_MIB: [usize; 2] = [100, 1000];
const TENTH: &str = "a tenth";

/// Long enough for a whole point of the larger heap.
const OBSERVATION_TIME: Duration = Duration::from_secs(4);
