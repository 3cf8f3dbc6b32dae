//! Jobs that run, and write down when.

use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::Chance;

use super::stage::{Order, Record, Stage};

/// Puts the program and its file to every node.
pub(super) fn prepare(lab: &Lab) {
    for node in lab.nodes() {
        node.write_file(TASK, SCRIPT.as_bytes()).unwrap();
        node.write_file(RUNS, b"").unwrap();
    }
}

/// Submits one after the other at any server.
pub(super) fn submit(stage: &Stage<'_>, client: usize, mut chance: Chance) -> Vec<Record> {
    let mut records = Vec::new();
    while stage.goes_on() {
        thread::sleep(PAUSE);
        if !stage.has_room() {
            continue;
        }
        let (tag, fails) = (format!("{client}-{}", records.len()), u32::from(chance.below(6) == 0));
        let home: &[&str] = if chance.below(4) == 0 { &[] } else { &["--home", "any"] };
        let (order, fails) = (Order::Work { tag: tag.clone(), fails }, fails.to_string());
        let program: &[&str] = &["--retries", "2", "--", "bash", TASK, &fails, &tag];
        records.push(stage.ask(
            User::ORDINARY[client % 2],
            order,
            &[&["submit"], home, program].concat(),
            &mut chance,
        ));
    }
    records
}

/// The nodes share no file, but the clock of this machine: it tells whether two attempts ran at the same time.
const SCRIPT: &str = r#"
say() { echo "$HOMING_JOB $HOMING_ATTEMPT $1 ${EPOCHREALTIME/[.,]/}" >>/tmp/runs; }
say begun
sleep 0.2
say ended
[ "$HOMING_ATTEMPT" -ge "$1" ]
"#;

const TASK: &str = "/tmp/task";

/// Lines of job, attempt, `begun` or `ended`, and microseconds.
pub(super) const RUNS: &str = "/tmp/runs";

/// Between two orders of one client.
const PAUSE: Duration = Duration::from_millis(200);
