//! CPU time and memory of a job, summed over its processes at all nodes, and the memory limit.

use std::ops::Range;

use cluster_tests::lab::Lab;
use cluster_tests::support::try_to_migrate;

use crate::workers::observe::{is_alive, job, note, report, wait_until, wait_until_some};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(crate) fn cpu_time_and_memory_of_a_job_are_summed_across_nodes() {
    let lab = cluster(2, NO_BALANCING);
    usage_is_summed(&lab);
    limits_hold_across_nodes(&lab);
    processes_that_exited_at_a_guest_are_counted(&lab);
    file_pages_and_forks_away_do_not_count(&lab);
}

/// The scenarios that need no traffic shaping, which the emulated machines lack.
pub(super) fn limits_hold_across_nodes(lab: &Lab) {
    the_limit_is_enforced_across_nodes(lab);
    copies_of_shared_pages_do_not_count(lab);
    copies_count_correctly_after_later_forks_and_an_exec(lab);
}

/// Each of two workers uses a second of CPU time and 64 MiB, one at home and one at `n2`.
fn usage_is_summed(lab: &Lab) {
    let shell = Shell::new(lab, "sums");
    shell.write("worker", COMPUTE_ONE_SECOND);
    let id = shell.submit("--mem 100M -- sh -c 'perl worker here & perl worker there & wait'");
    shell.migrate(shell.pid("there"), "n2");
    shell.write("go", "");
    wait_until(lab, "both workers to finish computing", || {
        shell.read("here.done") + &shell.read("there.done") == ".."
    });
    let row = wait_until_some(lab, "the usage of both workers to be reported", || {
        let row = job(lab, &id);
        let is_complete =
            row["cpu_time_ms"].as_u64()? >= 1900 && row["memory_used_bytes"].as_u64()? >= 128 * MIB;
        is_complete.then_some(row)
    });
    assert!(row["cpu_time_ms"].as_u64().unwrap() < 2900, "a worker's CPU time was counted twice: {row}");
    assert!(
        row["memory_used_bytes"].as_u64().unwrap() < 192 * MIB,
        "a worker's memory was counted twice: {row}"
    );
    assert_eq!(row["processes"], 3, "{row}");
    let mut nodes: Vec<String> = serde_json::from_value(row["nodes"].clone()).unwrap();
    nodes.sort();
    assert_eq!(nodes, ["n1", "n2"]);
    assert!(row["memory_limit_bytes"].is_null(), "{row}");

    wait_until(lab, "a note about the exceeded reservation", || note(lab, &id).contains(" it reserved"));
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "exceeding a reservation should not kill the job");
}

/// The job exceeds its limit in total, although it stays below it at each node.
fn the_limit_is_enforced_across_nodes(lab: &Lab) {
    let shell = Shell::new(lab, "limit");
    shell.write("script", "idle there 64 &\nuntil [ -e go ]; do sleep 0.1; done\nidle here 64\n");
    let id = shell.submit("--mem-limit 100M -- sh script");
    let remote_pid = shell.pid("there");
    shell.migrate(remote_pid, "n2");
    wait_until(lab, "the usage of the first worker to be reported", || {
        job(lab, &id)["memory_used_bytes"].as_u64() >= Some(64 * MIB)
    });
    let row = job(lab, &id);
    assert!(row["state"] == "running" && row["memory_limit_bytes"] == 100 * MIB, "{row}");

    shell.write("go", "");
    assert_eq!(shell.wait(&id), 137, "{}", report(lab));
    assert_eq!(job(lab, &id)["state"], "failed");
    assert!(note(lab, &id).starts_with("out of memory"), "{}", report(lab));
    wait_until(lab, "the worker at n2 to exit", || !is_alive(lab, remote_pid));
    shell.wait_for_empty_guests();
}

/// A migration turns the pages that a child shares with its parent into copies, 256 MiB in total here. A refused one
/// makes none.
fn copies_of_shared_pages_do_not_count(lab: &Lab) {
    let shell = Shell::new(lab, "forked");
    shell.write("parent", FORKS);
    let id = shell.submit("--mem-limit 120M -- perl parent");
    for child in ["1", "2", "3"] {
        shell.migrate(shell.pid(child), "n2");
    }
    assert_eq!(lab.node(2).homing(&["block"]).unwrap().code, 0);
    let refusal = try_to_migrate(lab, shell.pid("4"), "n2").unwrap_err();
    assert!(refusal.contains("is closed"), "{refusal}");
    assert_eq!(lab.node(2).homing(&["unblock"]).unwrap().code, 0);
    shell.write("go", "");
    assert_memory_within(lab, &id, 64 * MIB..120 * MIB);
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(lab));
}

/// A process leaves 64 MiB to a new child each time it leaves home, and finally executes a program with 64 MiB of its own.
fn copies_count_correctly_after_later_forks_and_an_exec(lab: &Lab) {
    let shell = Shell::new(lab, "forked-again");
    shell.write("parent", FORKS_TWICE);
    let id = shell.submit("--mem-limit 120M -- perl parent");
    let parent = shell.pid("first");
    for to in ["n2", "home"] {
        shell.migrate(parent, to);
    }
    shell.write("fork", "");
    shell.migrate(shell.pid("second"), "n2");
    assert_memory_within(lab, &id, 64 * MIB..120 * MIB);
    shell.write("exec", "");
    assert_eq!(shell.wait(&id), 137, "{}", report(lab));
    shell.wait_for_empty_guests();
}

/// Ten children of a shell at `n2` each use 0.1 s of CPU time, so most of them start and exit between two samples.
fn processes_that_exited_at_a_guest_are_counted(lab: &Lab) {
    let shell = Shell::new(lab, "ended");
    shell
        .write("short", "while ((times)[0] + (times)[1] < 0.1) { my $sum = 0; $sum += $_ for 1 .. 100_000 }");
    shell.write(
        "there",
        "echo $$ >there.pid; until [ -e go ]; do sleep 1; done; for n in $(seq 10); do perl short; done",
    );
    let id = shell.submit("-- sh -c 'sh there; idle done'");
    shell.migrate(shell.pid("there"), "n2");
    shell.write("go", "");
    shell.pid("done");
    wait_until(lab, "the children's CPU time to be reported", || {
        job(lab, &id)["cpu_time_ms"].as_u64() >= Some(1000)
    });
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(lab));
}

/// At `n2` a process reads 96 MiB of a mapped file and forks two children that share 48 MiB with it. Then all come
/// home, over a link so slow that the memory is sampled several times on the way.
fn file_pages_and_forks_away_do_not_count(lab: &Lab) {
    let shell = Shell::new(lab, "mapped-and-forked");
    shell.write("parent", MAPS_AND_FORKS);
    // The directory is on tmpfs, where a file counts for the job that writes it.
    shell.run("sh -c 'head -c 96M /dev/zero >data'");
    let id = shell.submit("--mem-limit 100M -- python3 parent");
    let parent = shell.pid("parent");
    shell.migrate(parent, "n2");
    shell.write("go", "");
    shell.pid("ready");
    assert_memory_within(lab, &id, 48 * MIB..100 * MIB);
    let shaper = "tc qdisc add dev eth0 root tbf rate 200mbit burst 256k latency 50ms";
    lab.node(2).run(&["sh", "-c", shaper]).unwrap();
    shell.migrate(parent, "home");
    assert_memory_within(lab, &id, 48 * MIB..100 * MIB);
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(lab));
}

/// The link is slow, so that the process forks between the offer and the freeze.
pub(crate) fn a_fork_during_a_migration_does_not_count_against_the_limit() {
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "fork-while-leaving");
    shell.write("parent", FORKS_ON_REQUEST);
    let id = shell.submit("--mem-limit 80M -- python3 parent");
    let parent = shell.pid("parent");
    let shaper = "tc qdisc add dev eth0 root tbf rate 80mbit burst 256k latency 50ms";
    lab.node(1).run(&["sh", "-c", shaper]).unwrap();
    let moving = lab.node(1).start_homing(&["move", &parent.to_string(), "n2"]).unwrap();
    wait_until(&lab, "pre-copy to start", || {
        let counters = lab.node(1).run(&["tc", "-s", "-j", "qdisc", "show", "dev", "eth0"]).unwrap().text();
        serde_json::from_str::<serde_json::Value>(&counters).unwrap()[0]["bytes"].as_u64() > Some(MIB)
    });
    shell.write("fork", "");
    assert_eq!(moving.finish(cluster_tests::support::WAIT_TIMEOUT).unwrap().code, 0, "{}", report(&lab));
    assert_memory_within(&lab, &id, 48 * MIB..80 * MIB);
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(&lab));
}

const FORKS_ON_REQUEST: &str = r"
import os, pathlib, time
memory = os.urandom(48 << 20)
pathlib.Path('parent.pid').write_text(f'{os.getpid()}\n')
while not os.path.exists('fork'): time.sleep(0.1)
is_child = os.fork() == 0
while not os.path.exists('stop'): time.sleep(0.2) if is_child else (sum(range(300_000)), time.sleep(0.1))
";

/// Checks that a job survives several samples and that its memory settles in a range. The job must compute, so that every
/// change of its CPU time is a new sample.
fn assert_memory_within(lab: &Lab, id: &str, bytes: Range<u64>) {
    for _ in 0..SAMPLES {
        let before = job(lab, id)["cpu_time_ms"].as_u64();
        wait_until(lab, "the next usage sample", || {
            let row = job(lab, id);
            assert_eq!(row["state"], "running", "{row}");
            row["cpu_time_ms"].as_u64() > before
        });
    }
    wait_until(lab, "a memory total that counts shared pages once", || {
        job(lab, id)["memory_used_bytes"].as_u64().is_some_and(|used| bytes.contains(&used))
    });
}

const MAPS_AND_FORKS: &str = r"
import mmap, os, pathlib, time
def announce(name): pathlib.Path(name + '.pid').write_text(f'{os.getpid()}\n')
data = mmap.mmap(os.open('data', os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
announce('parent')
while not os.path.exists('go'): time.sleep(0.1)
assert data.find(b'y') == -1
memory = os.urandom(48 << 20)
for _ in range(2):
    if os.fork() == 0:
        while not os.path.exists('stop'): time.sleep(0.2)
        os._exit(0)
announce('ready')
while not os.path.exists('stop'): sum(range(300_000)); time.sleep(0.1)
os.wait(), os.wait()
";

const MIB: u64 = 1 << 20;

/// Samples to wait for. Two samples over the limit kill a job, and the first one after a migration may predate it.
const SAMPLES: usize = 4;

const COMPUTE_ONE_SECOND: &str = r#"
sub put { open my $file, '>', "$ARGV[0].$_[0]" or die "$_[0]: $!"; print $file $_[1] }
my $memory = 'x';
$memory x= 64 << 20;
put 'pid', "$$\n";
select undef, undef, undef, 0.1 until -e 'go';
while ((times)[0] + (times)[1] < 1) { my $sum = 0; $sum += $_ for 1 .. 500_000 }
put 'done', '.';
select undef, undef, undef, 0.2 until -e 'stop';
"#;

const FORKS: &str = r#"
my $memory = 'x';
$memory x= 64 << 20;
for my $child (1 .. 4) {
    next if fork // die "fork: $!";
    open my $file, '>', "$child.pid" or die "$child.pid: $!";
    print $file "$$\n";
    close $file;
    select undef, undef, undef, 0.2 until -e 'stop';
    exit;
}
select undef, undef, undef, 0.1 until -e 'go';
until (-e 'stop') { my $sum = 0; $sum += $_ for 1 .. 300_000; select undef, undef, undef, 0.1 }
$? and die "a child failed: $?" while wait > 0;
"#;

const FORKS_TWICE: &str = r#"
my $memory = 'x';
$memory x= 64 << 20;
for (['first', 'fork'], ['second', 'exec']) {
    my ($name, $next) = @$_;
    fork // die "fork: $!" or sleep;
    open my $file, '>', "$name.pid" or die "$name.pid: $!";
    print $file "$$\n";
    close $file;
    until (-e $next) { my $sum = 0; $sum += $_ for 1 .. 300_000; select undef, undef, undef, 0.1 }
}
exec 'perl', '-e', 'my $memory = "y"; $memory x= 64 << 20; sleep';
"#;
