//! Which workers the balancer separates, and which it must keep together or in place.

use cluster_tests::lab::{Lab, RunningProgram};

use crate::workers::observe::{
    all_nodes_compute, guest_of, home_ticks, homing_output, process, report, ticks, wait_until,
};
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(crate) fn a_pool_with_much_shared_memory_migrates_together_and_a_pinned_run_stays() {
    let lab = cluster(3, ONE_CORE);
    a_pool_is_evaluated_as_a_whole(&lab);
    pin_applies_to_the_whole_run(&lab);
}

pub(crate) fn workers_spawned_at_a_guest_spread_unless_moved_manually() {
    let lab = cluster(3, ONE_CORE);
    a_manually_moved_family_keeps_its_children(&lab);
    workers_of_a_migrated_script_spread(&lab, "exec");
    workers_of_a_migrated_script_spread(&lab, "fork");
    a_family_that_overloads_its_guest_splits(&lab);
    a_worker_returns_to_an_idle_home(&lab);
}

/// The workers share too much memory to leave alone. One would gain from having its own core, but the pool as a whole
/// gains nothing on another single core until home has other work.
fn a_pool_is_evaluated_as_a_whole(lab: &Lab) {
    let shell = Shell::new(lab, "pool");
    shell.write("pool.py", POOL);
    let run = shell.start("homing run -- python3 pool.py");
    let workers = ["1", "2", "3"].map(|name| shell.pid(name));
    wait_until(lab, "the balancer to have evaluated the pool", || {
        let events = homing_output(lab, &["events"]);
        assert!(!events.contains(": moved "), "{events}");
        workers.iter().all(|&pid| home_ticks(lab, pid) >= EVALUATED_TICKS)
    });
    assert_eq!(shell.why(workers[0])["shared_memory"]["state"], "together");

    let load = BackgroundLoad::start(lab, "pool-crowd");
    wait_until(lab, "the whole pool to migrate to one guest", || {
        let guest = guest_of(lab, run.pid());
        guest.is_some() && workers.iter().all(|&pid| guest_of(lab, pid) == guest)
    });
    load.finish();
    let output = shell.finish(run);
    assert_eq!(output.lines().count(), workers.len(), "{output}");
    assert_eq!(output, shell.run("python3 pool.py"));
    shell.wait_for_empty_guests();
}

/// A newer, unpinned run migrates, which shows that the pinned workers could have migrated too.
fn pin_applies_to_the_whole_run(lab: &Lab) {
    let load = BackgroundLoad::start(lab, "pinned");
    let shell = Shell::new(lab, "unpinned");
    let run = shell.start("homing run -- sh -c 'compute 1 & wait'");
    let free = shell.pid("1");
    wait_until(lab, "the unpinned worker to migrate", || guest_of(lab, free).is_some());
    shell.finish(run);
    wait_until(lab, "the balancer to have evaluated the pinned workers", || {
        load.workers
            .iter()
            .all(|&pid| home_ticks(lab, pid) >= EVALUATED_TICKS || guest_of(lab, pid).is_some())
    });
    for pid in load.workers {
        assert!(process(lab, pid).is_some_and(|process| process["moves"] == 0), "{}", report(lab));
        assert_eq!(load.shell.why(pid)["pinned"], true);
    }

    load.shell.run(&format!("homing unpin {}", load.run.pid()));
    wait_until(lab, "a worker to migrate after unpinning", || {
        load.workers.iter().any(|&pid| guest_of(lab, pid).is_some())
    });
    load.finish();
}

fn a_manually_moved_family_keeps_its_children(lab: &Lab) {
    let shell = Shell::new(lab, "by-hand");
    shell.write("launcher", LAUNCHER);
    let command = "perl launcher exec fork fork fork";
    let run = shell.start(&format!("homing run -- {command}"));
    shell.migrate(shell.pid("launcher"), "n2");
    shell.write("go", "");
    let workers = ["1", "2", "3", "4"].map(|name| shell.pid(name));
    wait_until(lab, "the balancer to have evaluated the workers at n2", || {
        let events = homing_output(lab, &["events"]);
        assert!(!events.contains("by itself") && !events.contains(", because "), "{}", report(lab));
        ticks(lab, 2).values().filter(|&&ticks| ticks >= EVALUATED_TICKS).count() >= workers.len()
    });
    assert_eq!(
        ticks(lab, 2).len(),
        workers.len() + 1,
        "expected the launcher and its workers at n2\n{}",
        report(lab)
    );
    assert_eq!(shell.finish(run), shell.run(command));
    shell.wait_for_empty_guests();
}

/// Checks that the workers of a migrated launcher spread. `how` is `exec` or `fork`.
fn workers_of_a_migrated_script_spread(lab: &Lab, how: &str) {
    let load = BackgroundLoad::start(lab, &format!("{how}-crowd"));
    let shell = Shell::new(lab, how);
    shell.write("launcher", LAUNCHER);
    let command = format!("perl launcher {}", [how; 6].join(" "));
    let run = shell.start(&format!("homing run -- {command}"));
    let launcher = shell.pid("launcher");
    wait_until(lab, "the launcher to migrate", || guest_of(lab, launcher).is_some());
    load.finish();

    shell.write("go", "");
    wait_until(lab, "workers to compute at all nodes", || all_nodes_compute(lab));
    let output = shell.finish(run);
    assert_eq!(output.lines().count(), 6, "{output}");
    assert_eq!(output, shell.run(&command));
    shell.wait_for_empty_guests();
}

/// Two forked workers are not a pool, so both start at the launcher's guest, which has one core.
fn a_family_that_overloads_its_guest_splits(lab: &Lab) {
    let load = BackgroundLoad::start(lab, "pair-crowd");
    let shell = Shell::new(lab, "pair");
    shell.write("launcher", LAUNCHER);
    let command = "perl launcher fork fork";
    let run = shell.start(&format!("homing run -- {command}"));
    let launcher = shell.pid("launcher");
    wait_until(lab, "the launcher to migrate", || guest_of(lab, launcher).is_some());
    // The background load keeps the balancer from bringing the launcher home before it has forked.
    shell.write("go", "");
    let workers = ["1", "2"].map(|name| shell.pid(name));
    load.finish();

    wait_until(lab, "the workers to run at different nodes", || {
        let [one, other] =
            workers.map(|pid| process(lab, pid).filter(|process| process["state"] != "moving"));
        one.zip(other).is_some_and(|(one, other)| one["at"] != other["at"])
    });
    let events = homing_output(lab, &["events", "--json"]);
    assert!(events.contains("2 of them are busy at"), "{}", report(lab));
    assert!(events.contains(r#""reason_code":"spreading""#), "{events}");
    assert_eq!(shell.finish(run), shell.run(command));
    shell.wait_for_empty_guests();
}

/// One wait covers the departure and the return, so it ends before the minute in which a return needs an idle core.
fn a_worker_returns_to_an_idle_home(lab: &Lab) {
    let mut load = Some(BackgroundLoad::start(lab, "brief-crowd"));
    let shell = Shell::new(lab, "return");
    let command = "sh -c 'for n in 1 2 3 4; do compute $n >$n.out & done; wait; cat ?.out'";
    let run = shell.start(&format!("homing run -- {command}"));
    wait_until(lab, "all workers to leave, and one to return", || {
        let have_all_left =
            || ["1", "2", "3", "4"].iter().all(|name| guest_of(lab, shell.pid(name)).is_some());
        if let Some(load) = load.take_if(|_| have_all_left()) {
            load.finish();
        }
        load.is_none() && all_nodes_compute(lab)
    });
    assert_eq!(shell.finish(run), shell.run(command));
    shell.wait_for_empty_guests();
}

/// A run that keeps `n1` busy. It is pinned before its workers start.
pub(crate) struct BackgroundLoad<'a> {
    shell: Shell<'a>,
    run: RunningProgram,
    workers: [u32; 3],
}

impl<'a> BackgroundLoad<'a> {
    pub(crate) fn start(lab: &'a Lab, name: &str) -> BackgroundLoad<'a> {
        let shell = Shell::new(lab, name);
        shell.write("crowd", BACKGROUND_LOAD_SCRIPT);
        let run = shell.start("homing run -- sh crowd");
        shell.run(&format!("homing pin {}", shell.pid("crowd")));
        shell.write("go", "");
        let workers = ["1", "2", "3"].map(|name| shell.pid(name));
        BackgroundLoad { shell, run, workers }
    }

    pub(crate) fn finish(self) {
        self.shell.finish(self.run);
    }
}

/// CPU time in ticks after which the balancer has considered a process several times; it starts considering at half a
/// second.
pub(crate) const EVALUATED_TICKS: u64 = 150;

const BACKGROUND_LOAD_SCRIPT: &str = "
echo $$ >crowd.pid
until [ -e go ]; do sleep 0.1; done
for n in 1 2 3; do compute $n & done
wait
";

/// A script that computes until the file `go` exists, then starts a worker for each argument, with or without `exec`.
const LAUNCHER: &str = r#"
open my $file, '>', 'launcher.pid' or die "launcher.pid: $!";
print $file "$$\n";
close $file;
until (-e 'go') { my $sum = 0; $sum += $_ for 1 .. 1_000_000 }
my @outputs;
for my $seed (1 .. @ARGV) {
    my $pid = open(my $output, '-|') // die "fork: $!";
    if ($pid == 0) {
        exec 'compute', $seed or die "exec: $!" if $ARGV[$seed - 1] eq 'exec';
        @ARGV = ($seed);
        do '/tmp/bin/compute' or die "compute: $@ $!";
        exit;
    }
    push @outputs, $output;
}
for my $output (@outputs) { print <$output>; close $output or die "a worker failed: $?" }
"#;

const POOL: &str = r"
import mmap, multiprocessing, os, pathlib

memory = mmap.mmap(-1, 65 * 4096)

def work(seed):
    pathlib.Path(f'{seed}.pid').write_text(f'{os.getpid()}\n')
    results = set()
    while not results or not os.path.exists('stop'):
        x = seed
        for _ in range(500_000):
            x = x * 48271 % 2147483647
        results.add(x)
    return seed, results

if __name__ == '__main__':
    with multiprocessing.get_context('fork').Pool(3) as pool:
        print(*pool.map(work, [1, 2, 3], chunksize=1), sep='\n')
";
