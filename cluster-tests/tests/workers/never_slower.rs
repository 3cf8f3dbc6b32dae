//! Processes that would gain nothing away from home stay there, or come back.

use crate::workers::families::{BackgroundLoad, EVALUATED_TICKS};
use crate::workers::observe::{guest_of, home_ticks, homing_output, process, report, wait_until};
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(super) fn stays_because(shell: &Shell<'_>, pid: u32, reason: &str) -> bool {
    shell.why(pid)["stays_home"].as_str().is_some_and(|text| text.contains(reason))
}

/// The calls of this program are neither reads nor writes, so it looks CPU-bound at home.
pub(crate) fn a_program_that_costs_more_than_it_computes_returns_and_is_remembered() {
    let lab = cluster(2, ONE_CORE);
    let load = BackgroundLoad::start(&lab, "costly-crowd");
    let shell = Shell::new(&lab, "costly");
    shell.write(
        "touch.pl",
        r#"open F, ">$ARGV[0].pid"; print F "$$\n"; close F; utime undef, undef, $0 until -e "stop""#,
    );
    let first = shell.start("homing run -- perl touch.pl 1");
    let pid = shell.pid("1");
    wait_until(&lab, "the process to leave and return", || {
        process(&lab, pid).is_some_and(|process| process["moves"] == 2)
            && stays_because(&shell, pid, "cost its home")
    });

    let second = shell.start("homing run -- perl touch.pl 2");
    let pid = shell.pid("2");
    wait_until(&lab, "the next run to be held", || stays_because(&shell, pid, "cost its home"));
    assert_eq!(process(&lab, pid).unwrap()["moves"], 0, "{}", report(&lab));
    let other = shell.start("homing run -- compute 3");
    wait_until(&lab, "another program to leave", || guest_of(&lab, shell.pid("3")).is_some());
    for run in [first, second, other] {
        shell.finish(run);
    }
    load.finish();
}

pub(crate) fn threads_stay_at_home() {
    let lab = cluster(2, ONE_CORE);
    let shell = Shell::new(&lab, "threads");
    shell.write("threads.py", THREADS);
    let run = shell.start("homing run -- python3 threads.py");
    let pid = shell.pid("threads");
    wait_until(&lab, "the threads to be recognised", || stays_because(&shell, pid, "cannot be split"));
    let ticks = home_ticks(&lab, pid);
    wait_until(&lab, "the balancer to have evaluated the threads", || {
        let events = homing_output(&lab, &["events"]);
        assert!(!events.contains(": moved "), "{events}");
        home_ticks(&lab, pid) >= ticks + EVALUATED_TICKS
    });
    shell.finish(run);
}

/// `hashlib` releases the interpreter lock.
const THREADS: &str = r"
import hashlib, os, pathlib, threading

def work():
    while not os.path.exists('stop'):
        hashlib.pbkdf2_hmac('sha256', b'', b'', 100_000)

for _ in range(4):
    threading.Thread(target=work).start()
pathlib.Path('threads.pid').write_text(f'{os.getpid()}\n')
";
