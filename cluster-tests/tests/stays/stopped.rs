//! A process that job control has stopped at a guest can migrate, and continues where it was.

use cluster_tests::lab::{Backend, Program};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, repetitions};

/// Spends most of its time waiting for home's pending signals in `sigprocmask`.
const UNBLOCKING: &str = "
import os, select, signal
handled = 0
def count(*_):
    global handled
    handled += 1
signal.signal(signal.SIGUSR1, count)
rounds = 0
while not select.select([0], [], [], 0)[0]:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    os.kill(os.getpid(), signal.SIGUSR1)
    assert handled == rounds
    for _ in range(20):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        assert handled == rounds + 1
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    rounds += 1
    print(flush=True)
";

/// Spends most of its time in calls that change both the deputy and the body.
const FORKING_AND_MAPPING: &str = "
import mmap, os, select, sys
file = os.open(sys.executable, os.O_RDONLY)
while not select.select([0], [], [], 0)[0]:
    child = os.fork() or os._exit(7)
    for _ in range(20):
        mmap.mmap(file, 4096, mmap.MAP_PRIVATE, mmap.PROT_READ).close()
    assert os.wait() == (child, 7 << 8)
    print(flush=True)
";

pub(crate) fn a_process_that_is_stopped_while_unblocking_signals_migrates(backend: Backend) {
    migrate_while_stopped(backend, UNBLOCKING);
}

pub(crate) fn a_process_that_is_stopped_in_fork_or_mmap_migrates(backend: Backend) {
    migrate_while_stopped(backend, FORKING_AND_MAPPING);
}

fn migrate_while_stopped(backend: Backend, script: &str) {
    let lab = cluster(backend, 3);
    // nsenter stops when its child does, and is not continued with it, so a shell stands between them.
    let program = Program::new("sh").args(&["-c", r#"python3 -c "$0"; exit"#, script]);
    let mut running = lab.node(1).exec(&program).unwrap();
    let pid = running.child("python3", WAIT_TIMEOUT).unwrap().pid;
    let signal = |name| lab.node(1).run(&["kill", name, &pid.to_string()]).unwrap();
    for (index, to) in ["n2", "n3", "n2", "home"].into_iter().cycle().take(repetitions(8, 400)).enumerate() {
        let printed = running.output_so_far().len();
        let progress = running.wait_for_output(WAIT_TIMEOUT, |output| output.len() > printed + 1);
        assert!(progress.is_ok(), "{}", running.stderr_so_far());
        // A process that is stopped at home cannot leave.
        let is_away = index % 4 != 0;
        is_away.then(|| signal("-STOP"));
        migrate(&lab, pid, to);
        is_away.then(|| signal("-CONT"));
    }
    drop(running.stdin());
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
}
