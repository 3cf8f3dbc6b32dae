//! Clients that submit jobs which log when they start and end.

use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::Rng;

use super::scenario::{ClientRequest, FaultScenario, Record};

/// Installs the job script and its empty log file at every node.
pub(super) fn prepare(lab: &Lab) {
    for node in lab.nodes() {
        node.write_file(TASK, SCRIPT.as_bytes()).unwrap();
        node.write_file(RUN_LOG, b"").unwrap();
    }
}

/// Runs one client, which submits jobs to random servers, and returns its history.
pub(super) fn submit(scenario: &FaultScenario<'_>, client: usize, mut rng: Rng) -> Vec<Record> {
    let mut records = Vec::new();
    while scenario.is_running() {
        thread::sleep(PAUSE);
        if !scenario.may_submit() {
            continue;
        }
        let (tag, fails) = (format!("{client}-{}", records.len()), u32::from(rng.below(6) == 0));
        let home: &[&str] = if rng.below(4) == 0 { &[] } else { &["--home", "any"] };
        let (request, fails) = (ClientRequest::Work { tag: tag.clone(), fails }, fails.to_string());
        let program: &[&str] = &["--retries", "2", "--", "bash", TASK, &fails, &tag];
        records.push(scenario.send_request(
            User::UNPRIVILEGED[client % 2],
            request,
            &[&["submit"], home, program].concat(),
            &mut rng,
        ));
    }
    records
}

/// The job script. Nodes share no files but do share this machine's clock, so timestamps show whether two attempts
/// overlapped.
const SCRIPT: &str = r#"
say() { echo "$HOMING_JOB $HOMING_ATTEMPT $1 ${EPOCHREALTIME/[.,]/}" >>/tmp/runs; }
say begun
sleep 0.2
say ended
[ "$HOMING_ATTEMPT" -ge "$1" ]
"#;

const TASK: &str = "/tmp/task";

/// Log file whose lines hold the job ID, the attempt, `begun` or `ended`, and a timestamp in microseconds.
pub(super) const RUN_LOG: &str = "/tmp/runs";

/// Pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(200);
