//! A program that busy-polls while it is away.

use cluster_tests::support::{call_counts, repetitions};

use crate::workers::observe::{guest_of, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(crate) fn make_few_trips_and_miss_no_event() {
    let lab = cluster(3, NO_BALANCING);
    let shell = Shell::new(&lab, "polls");
    shell.write("polls.py", include_str!("../../programs/busy_polls.py"));
    let mut running = shell.start("homing run -- python3 polls.py");
    let pid = shell.pid("poller");
    shell.migrate(pid, "n2");
    shell.write("go", "");
    wait_until(&lab, "the polls", || shell.read("polls").ends_with('\n') || running.has_exited().unwrap());
    assert_eq!(guest_of(&lab, pid).as_deref(), Some("n2"), "{}", running.stderr_so_far());
    let earlier = call_counts(&lab, pid).1;
    wait_until(&lab, "a count that includes all polls", || call_counts(&lab, pid).1 > earlier);
    let (polls, forwarded) = (shell.read("polls").trim().parse::<u64>().unwrap(), call_counts(&lab, pid).1);
    println!("{forwarded} calls were forwarded for eight series of {polls}");
    assert!(forwarded < polls);
    shell.write("counted", "");
    for _ in 0..repetitions(1, 20) {
        ["n3", "n2", "n1", "n2"].into_iter().for_each(|node| shell.migrate(pid, node));
    }
    shell.finish(running);
}
