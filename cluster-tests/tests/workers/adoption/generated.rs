//! [Generated programs](crate::generated) that are adopted at any instant behave as they do natively.

use cluster_tests::check::CallLog;
use cluster_tests::migrator::number_from_env;
use cluster_tests::programs::generated;
use cluster_tests::support::repetitions;
use protocol::control::AdoptionOutcome::FamilyClosed;
use tempfile::TempDir;

use super::fixture::{Dispatcher, WarmFamily, start_lab};
use crate::generated::{NATIVE_RUNS, RARE_OPERATIONS};

pub(super) fn generated_programs_are_unchanged_by_adoption() {
    let (lab, directory) = (start_lab(2), TempDir::new().unwrap());
    lab.node(1).install(&generated(directory.path()).unwrap(), "/tmp/generated").unwrap();
    let first = number_from_env("HOMING_SEED").unwrap_or(1);
    let count = number_from_env("HOMING_PROGRAMS").unwrap_or(repetitions(200, 1000));
    let mut adoptions = 0;
    // Some programs bring their family home, so each batch gets a new one.
    for seed in (first..first + count).step_by(BATCH) {
        let tasks = Dispatcher::new(&lab, &format!("from{seed}"));
        let _run = tasks.shell.start("homing run -- sh lines");
        let [family] = tasks.found_families();
        tasks.without_agent(|| {
            let mut native = run_batch(&tasks, seed, "native", |_| ());
            for run in 1..NATIVE_RUNS {
                native.keep_common(&run_batch(&tasks, seed, &format!("native{run}"), |_| ()));
            }
            assert!(native.len() > BATCH);
            let adopted =
                run_batch(&tasks, seed, "adopted", |parent| adoptions += adopt_children(&family, parent));
            let deviations: Vec<_> = native.deviations(&adopted).iter().map(ToString::to_string).collect();
            assert!(deviations.is_empty(), "{}", deviations.join("\n"));
            tasks.finish(&family.founder);
        });
        tasks.execute("exit");
        tasks.shell.wait_for_empty_guests();
    }
    println!("{adoptions} of {count} programs were adopted");
    assert!(adoptions > count / BATCH);
}

/// `meanwhile` gets the PID of the programs' parent.
fn run_batch(tasks: &Dispatcher<'_>, seed: usize, name: &str, meanwhile: impl FnOnce(u32)) -> CallLog {
    let command = format!("/tmp/generated {seed} {BATCH} . {}", RARE_OPERATIONS.join(","));
    tasks.execute(&format!("echo home | {command} & echo $! >{name}.pid; wait $!; echo $? >{name}.status"));
    meanwhile(tasks.wait_for_line(name, "pid").parse().unwrap());
    assert_eq!(tasks.outcome(name), "0");
    CallLog::parse(&tasks.shell.read("record"))
}

/// Offers each child as soon as it appears, until the parent exits. Returns the number of adoptions.
fn adopt_children(family: &WarmFamily, parent: u32) -> usize {
    let (mut adoptions, mut offered) = (0, None);
    while let Some(children) = family.read_proc(&format!("{parent}/task/{parent}/children")) {
        let Some(child) = children.trim().parse().ok().filter(|child| offered != Some(*child)) else {
            continue;
        };
        offered = Some(child);
        match family.adopt(child) {
            Ok(()) => adoptions += 1,
            Err(FamilyClosed) => break,
            Err(_) => {}
        }
    }
    adoptions
}

const BATCH: usize = 25;
