//! A limit on memory applies however the memory is held, and to the sum of it.

use std::io::Write;

use cluster_tests::lab::{Lab, User};
use cluster_tests::support::{home_return_reasons, try_to_migrate};

use crate::workers::observe::{is_alive, report, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};
use crate::workers::{accounting, programs};

pub(crate) fn no_way_leads_past_the_limit_of_a_task_in_a_cgroup() {
    no_way_leads_past_the_limit(&cluster(2, NO_BALANCING));
}

/// Runs the scenarios for the memory of jobs on two nodes without load balancing.
pub(crate) fn job_limits_hold(lab: &Lab) {
    programs::install(lab.node(1));
    no_way_leads_past_the_limit(lab);
    accounting::limits_hold_across_nodes(lab);
}

fn no_way_leads_past_the_limit(lab: &Lab) {
    let shell = Shell::new(lab, "ways");
    shell.write("use.py", USE_MEMORY);
    shell.run("sh -c 'head -c 96M /dev/zero >table'");
    let submit = |command: &str| shell.submit(&format!("--cpus 0 --mem-limit 64M -- sh -c '{command}'"));
    let fitting = submit("python3 use.py lazy_free");
    shell.pid("lazy_free");
    submit("python3 use.py background &");
    submit("homing run --alone -- sh -c \"python3 use.py alone_background &\"");
    let over = [
        "python3 use.py memfd",
        "python3 use.py shm_file",
        "exec python3 use.py thread",
        "python3 use.py child_thread; true",
        "python3 use.py file_away",
        "homing run --alone -- sh -c \"python3 use.py alone_away; true\"",
    ];
    let jobs = over.map(submit);
    for name in ["file_away", "alone_away"] {
        shell.migrate(shell.pid(name), "n2");
    }
    shell.write("go", "");
    for (job, command) in jobs.iter().zip(over) {
        assert_eq!(shell.wait(job), 137, "{command}: {}", report(lab));
    }
    for background in ["background", "alone_background"].map(|name| shell.pid(name)) {
        wait_until(lab, "the process that outlived its task to be killed", || !is_alive(lab, background));
    }
    shell.stop();
    assert_eq!(shell.wait(&fitting), 0, "{}", report(lab));
}

const USE_MEMORY: &str = r"
import ctypes, mmap, os, pathlib, sys, threading, time
MIB, way = 1 << 20, sys.argv[1]
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.2)
def fill(memory):
    for at in range(0, len(memory), 4096): memory[at] = 1
    return memory
def private(mib): return fill(mmap.mmap(-1, mib * MIB, mmap.MAP_PRIVATE))
def in_thread():
    time.sleep(0.5)
    memory = private(96)
    wait_for('stop')
if way == 'lazy_free':
    parts = []
    for _ in range(8):
        parts.append(private(16))
        parts[-1].madvise(mmap.MADV_FREE)
pathlib.Path(way + '.pid').write_text(f'{os.getpid()}\n')
if way.endswith('away'): wait_for('go')
if way in ('memfd', 'shm_file'):
    file = os.memfd_create('data') if way == 'memfd' else os.open('/dev/shm', os.O_TMPFILE | os.O_RDWR)
    for _ in range(96): os.write(file, bytes(MIB))
if way.endswith('thread'):
    threading.Thread(target=in_thread).start()
    ctypes.CDLL(None).syscall(60, 0)
if way == 'file_away': memory = fill(mmap.mmap(os.open('table', os.O_RDONLY), 0, access=mmap.ACCESS_COPY))
# This is longer than the agent remembers a run without managed processes.
if way == 'alone_background': time.sleep(6)
if way.endswith('background') or way == 'alone_away': memory = private(96)
wait_for('stop')
";

/// Each of three programs fits at `n2`, but not all of them.
pub(crate) fn guest_memory_limits_all_families_together_in_a_cgroup() {
    let lab = cluster(2, &["--no-balance", "--guest-memory", "100M"]);
    let shell = Shell::new(&lab, "total");
    shell.write("grow", GROW);
    let names = ["1", "2", "3"];
    let programs = names.map(|name| shell.start(&format!("homing run -- perl grow {name}")));
    names.iter().for_each(|name| shell.migrate(shell.pid(name), "n2"));
    for name in names {
        shell.write(&format!("{name}.go"), "");
        shell.pid(&format!("{name}.grown"));
    }
    wait_until(&lab, "a program to leave n2", || lab.node(2).bodies().unwrap().len() < 3);
    programs.into_iter().for_each(|program| drop(shell.finish(program)));
    assert!(home_return_reasons(&lab).iter().any(|reason| reason.contains("more memory than")));
}

const GROW: &str = r#"
sub announce { open my $file, '>', "$_[0].pid" or die "$_[0]: $!"; print $file "$$\n" }
announce $ARGV[0];
select undef, undef, undef, 0.1 until -e "$ARGV[0].go";
my @memory;
for (1 .. 70) { push @memory, 'x' x (1 << 20 | $_); select undef, undef, undef, 0.005 }
announce "$ARGV[0].grown";
select undef, undef, undef, 0.2 until -e 'stop';
"#;

pub(crate) fn confined_families_of_a_user_share_one_limit_in_a_cgroup() {
    confined_families_of_a_user_share_one_limit(&cluster(2, &["--no-balance", "--guest-memory", "100M"]));
}

/// `n2` has `--guest-memory 100M`. Another user's confined program could exceed that too, so it must wait for its turn.
pub(crate) fn confined_families_of_a_user_share_one_limit(lab: &Lab) {
    let shell = Shell::new(lab, "confined");
    let script = r#"$| = 1; print "."; my $memory = "x"; while (<STDIN>) { $memory x= $_ << 20; print "." }"#;
    let line = format!("run --cpu-baseline x86-64-v2 --confine compute -- perl -e '{script}'");
    let line = format!("{} {line}", lab.node(1).homing_path().unwrap().display());
    shell.run("chmod go+x ..");
    let start = |user| {
        let running = shell.start_as(user, &line);
        running.wait_for_output(wait_timeout(), |output| output == b".").unwrap();
        running
    };
    let programs = [100, 80].map(|mib| {
        let running = start(User::Worker);
        shell.migrate(running.pid(), "n2");
        (running, mib)
    });
    let mut other = start(User::Colleague);
    let refusal = try_to_migrate(lab, other.pid(), "n2").unwrap_err();
    assert!(refusal.contains("confined programs of another user"), "{refusal}");
    let grown = programs.map(|(mut running, mib)| {
        let mut input = running.stdin().unwrap();
        writeln!(input, "{mib}").unwrap();
        wait_until(lab, "the program to grow", || {
            running.output_so_far() == b".." || running.has_exited().unwrap()
        });
        (running, input)
    });
    let codes = grown.map(|(running, input)| {
        drop(input);
        running.finish(wait_timeout()).unwrap().code
    });
    assert!(matches!(codes, [75, 0 | 75] | [0, 75]), "{codes:?}: {}", report(lab));
    wait_until(lab, "the other user's turn", || try_to_migrate(lab, other.pid(), "n2").is_ok());
    writeln!(other.stdin().unwrap(), "120").unwrap();
    assert_eq!(other.finish(wait_timeout()).unwrap().code, 0, "{}", report(lab));
}
