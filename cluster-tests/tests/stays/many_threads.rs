//! A family that, at one guest, starts more threads in total than a connection has concurrent streams.

use std::time::Duration;

use cluster_tests::lab::{Backend, Program};
use cluster_tests::support::cluster;

use super::migrate_and_verify;

/// Each thread has its own stream, which is released when the thread exits.
pub(crate) fn exited_threads_release_their_streams(backend: Backend) {
    let lab = cluster(backend, 2);
    let home = lab.node(1);
    let program = home
        .exec(&Program::new("python3").args(&["-c", THREADS_SCRIPT, START_FILE, &THREADS.to_string()]))
        .unwrap();
    migrate_and_verify(&lab, program.main_process(), 2);
    home.write_file(START_FILE, b"").unwrap();
    let finished = program.finish(TIMEOUT).unwrap();
    assert_eq!(
        (finished.code, finished.text()),
        (0, THREADS.to_string()),
        "{}\n{}",
        String::from_utf8_lossy(&finished.stderr),
        home.logs()
    );
}

const THREADS_SCRIPT: &str = "
import os, sys, threading, time
parent, answers = os.getppid(), []
while not os.path.exists(sys.argv[1]):
    time.sleep(0.01)
for _ in range(int(sys.argv[2])):
    thread = threading.Thread(target=lambda: answers.append(os.getppid()))
    thread.start()
    thread.join()
print(answers.count(parent))
";

const START_FILE: &str = "/tmp/go";

/// More than the 5,120 concurrent streams of a connection.
const THREADS: u32 = 5_200;

const TIMEOUT: Duration = Duration::from_secs(300);
