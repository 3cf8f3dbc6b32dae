//! Measures the compute overhead on a guest, and at home before the first migration and after the return.

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Compares four processes, started fresh for each repetition: native, managed, away, and back home. They take turns of
/// about 10 ms in varying order, and only each one's fastest turn counts. Other load on the machine can only slow a
/// turn down, and only the state of the process itself slows down all of its turns.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mut used =
        [TimeSamples::default(), TimeSamples::default(), TimeSamples::default(), TimeSamples::default()];
    for repetition in 0..bench.pick(5, 25) {
        let native = bench.start(BenchProgram::Work, &[])?;
        let before = bench.start_managed(BenchProgram::Work, &[])?;
        let away = bench.start_managed(BenchProgram::Work, &[])?;
        let after = bench.start_managed(BenchProgram::Work, &[])?;
        bench.migrate(&away, "n2")?;
        bench.migrate(&after, "n2")?;
        bench.migrate(&after, "home")?;
        let mut programs = [native, before, away, after];
        for program in &mut programs {
            program.query(WARM_UP)?;
        }
        let mut fastest = [[f64::INFINITY; 2]; 4];
        let count = programs.len();
        for turn in 0..bench.pick(TURNS_QUICK, TURNS) * count {
            // Vary the order too, so that no process always finds the caches in the same state.
            let round = turn / count;
            let which = (turn * if round.is_multiple_of(2) { 1 } else { 3 } + round + repetition) % count;
            let [_, cpu, wall, _] = programs[which].query(ROUNDS)?[..] else {
                return Err("expected four numbers from the program".into());
            };
            fastest[which] = [fastest[which][0].min(cpu / 1e6), fastest[which][1].min(wall / 1e6)];
        }
        for (used, [cpu, wall]) in used.iter_mut().zip(fastest) {
            used.cpu.push(cpu);
            used.wall.push(wall);
        }
    }
    let [native, before, away, after] = used;
    let speed_row = |name: &str, used: &TimeSamples, native: &TimeSamples| {
        // For equal work, the native time divided by the guest time is the relative speed.
        Row::new(name, Unit::Millis, native.cpu.clone()).against("at the guest", &used.cpu)
    };
    let rows = vec![
        speed_row("speed on a guest by CPU time: native", &away, &native).goal(Goal::AtLeast(0.98)),
        Row::new("the same by wall time: native", Unit::Millis, native.wall.clone())
            .against("at the guest", &away.wall),
        Row::new("CPU time before the first migration", Unit::Millis, before.cpu.clone())
            .against("native", &native.cpu)
            .goal(NO_OVERHEAD),
        Row::new("CPU time after returning home", Unit::Millis, after.cpu.clone())
            .against("native", &native.cpu)
            .goal(NO_OVERHEAD),
    ];
    Ok(Section { name: "Compute speed", rows })
}

#[derive(Default)]
struct TimeSamples {
    cpu: Sample,
    wall: Sample,
}

const NO_OVERHEAD: Goal = Goal::IntervalWithin(0.97, 1.03);

/// Rounds of warm-up, about 20 ms, to fault in pages and let the CPU frequency settle.
const WARM_UP: &str = "600";
/// Rounds per turn, about 8 ms, so that some turns fit between other activity on this machine. The program runs only in
/// user mode, so its total CPU time is used: that is counted in nanoseconds, whereas the kernel's split into user and
/// system time is sampled by ticks.
const ROUNDS: &str = "300";
/// Turns per program and repetition, in quick mode and in the full run.
const TURNS_QUICK: usize = 20;
const TURNS: usize = 48;
