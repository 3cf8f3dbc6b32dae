//! A job asks for its own migration before the queue has its PID.

use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn a_job_can_move_itself_at_once() {
    let lab = cluster(3, NO_BALANCING);
    let shell = Shell::new(&lab, "own-move");
    for _ in 0..10 {
        let job = shell.submit("--cpus 0 -- sh -c 'exec homing move --job $HOMING_JOB home'");
        assert_eq!(shell.wait(&job), 0, "{}", shell.run(&format!("homing logs {job} 2>&1")));
    }
}
