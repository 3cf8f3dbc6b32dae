//! The shipped units under a real systemd.

pub(super) mod exhaustion;

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::ChildStdin;

use cluster_tests::lab::machines::UNITS;
use cluster_tests::lab::{
    AGENT_LOG, Backend, Lab, LabNode, Program, RunningProgram, User, homing, programs_dir,
};
use cluster_tests::programs::HostileProgram;
use cluster_tests::support::{WAIT_TIMEOUT, home_return_reasons, migrate, try_to_migrate, wait_for};
use cluster_tests::upgrade::Installation;

/// `n2` has systemd and is the guest: first with an agent that was started by hand, then with the units.
pub(crate) fn delegation(ground: Backend) {
    let lab = lab(ground);
    lab.start_cluster().unwrap();
    let node = lab.node(2);

    assert!(doctor(node).contains("homing-guests.service is not running"));
    let mut early = Guest::start(&lab, "1");
    early.go_away(&lab);
    let undelegated = shell(node, FAMILIES);
    assert!(undelegated.starts_with("/sys/fs/cgroup/system.slice/homing-guest-"), "{undelegated}");
    let scope = shell(node, "cat /proc/$(pgrep -of 'homing warde[n]')/cgroup");
    assert!(scope.starts_with("0::/system.slice/homing-outlives-") && scope.ends_with(".scope"), "{scope}");

    // Simulates a cgroup left behind by a version that ignores systemd.
    shell(node, "mkdir /sys/fs/cgroup/system.slice/homing-guest-old");
    install_units(node, "");
    lab.wait_for_members().unwrap();
    assert!(doctor(node).contains("limited in memory, pids, cpu, below homing-guests.service"));
    let mut guest = Guest::start(&lab, "200 later");
    guest.go_away(&lab);
    let family = shell(node, &format!("{FAMILIES} ! -path {undelegated}"));
    assert!(family.starts_with(&format!("{SUBTREE}/homing-guest-")) && !family.contains('\n'), "{family}");
    assert_eq!(shell(node, &format!("cat {SUBTREE}/cpu.weight")), "10");

    let limits = || shell(node, &format!("cd {family} && cat memory.max pids.max cpu.max"));
    let before = limits();
    assert!(before.ends_with("\n4352\nmax 100000") && !before.starts_with("max"), "{before}");
    shell(node, "systemctl daemon-reload && systemctl restart homing");
    shell(node, "systemctl stop homing && systemctl start homing && ! systemctl restart homing-guests");
    lab.wait_for_members().unwrap();
    assert_eq!(limits(), before);
    assert_eq!([early.ask("check"), guest.ask("check")], ["ok"; 2]);
    migrate(&lab, early.running.pid(), "home");

    shell(node, "systemctl kill --kill-whom=main --signal=KILL homing-guests");
    wait_for("the end of the unit's main process", || {
        shell(node, "systemctl show --value --property=MainPID homing-guests") == "0"
    });
    assert_eq!((limits(), guest.ask("check")), (before, "ok".to_owned()));

    shell(node, "systemctl set-property homing-guests MemoryMax=60M");
    let large = Guest::start(&lab, "64");
    let refusal = try_to_migrate(&lab, large.running.pid(), "n2").unwrap_err();
    assert!(refusal.contains(" MiB free, the program needs "), "{refusal}");
    writeln!(guest.input, "grow").unwrap();
    // An emulated machine sends memory slowly.
    guest.running.wait_for_output(5 * WAIT_TIMEOUT, |output| output.ends_with(b"ready\n")).unwrap();
    assert_eq!(guest.ask("check"), "ok");
    wait_for("the program to come home for memory", || {
        home_return_reasons(&lab).iter().any(|reason| reason.contains("more memory than"))
    });
    wait_for("the removal of the family's group and of the scope", || shell(node, ALL_GROUPS).is_empty());
    wait_for("a new main process of the unit", || {
        shell(node, "systemctl show --value --property=MainPID homing-guests") != "0"
    });
    shell(node, "systemctl is-active homing && systemctl kill homing-guests");
    wait_for("the end of the unit", || node.run(&["test", "-e", SUBTREE]).is_err());
}

/// The limits of jobs and of all guest processes hold under the shipped units, with only cgroup v2.
pub(crate) fn limits(ground: Backend) {
    let lab = lab(ground);
    lab.start_cluster().unwrap();
    let node = lab.node(2);
    install_units(node, "--no-balance --guest-memory 100M");
    lab.wait_for_members().unwrap();
    assert_eq!(shell(node, "stat -fc %T /sys/fs/cgroup"), "cgroup2fs");

    let as_user =
        |args: &[&str]| node.start_homing_as(User::Worker, args).unwrap().finish(5 * WAIT_TIMEOUT).unwrap();
    node.write_file("/tmp/use.pl", USE_MEMORY.as_bytes()).unwrap();
    let submit = |way: &str| {
        let flags = ["submit", "--cpus", "0", "--mem-limit", "32M", "--name", way];
        let submitted = as_user(&[&flags[..], &["--", "perl", "/tmp/use.pl", way]].concat());
        assert_eq!(submitted.code, 0, "{}", node.logs());
        wait_for("the job to start", || node.run(&["test", "-e", &format!("/tmp/{way}.up")]).is_ok());
    };
    ["fits", "heap", "memfd"].into_iter().for_each(submit);
    let groups = shell(node, TASKS);
    assert_eq!(groups.lines().filter(|group| group.contains(".scope/homing-task-")).count(), 3, "{groups}");
    shell(node, "systemctl daemon-reload && systemctl restart homing");
    lab.wait_for_members().unwrap();
    submit("shm_file");
    shell(node, "touch /tmp/go");
    for way in ["heap", "memfd", "shm_file"] {
        assert_eq!(as_user(&["wait", way]).code, 137, "{way}: {}", node.logs());
    }
    shell(node, "touch /tmp/stop");
    assert_eq!(as_user(&["wait", "fits"]).code, 0, "{}", node.logs());
    assert_eq!(as_user(&["submit", "--wait", "--time-limit", "1s", "--", "sleep", "1000"]).code, 124);
    wait_for("the removal of the tasks' groups", || shell(node, TASKS).is_empty());

    shell(node, "systemctl set-property --runtime homing TasksMax=5000 && systemctl restart homing");
    lab.wait_for_members().unwrap();
    let is_in_unit = ["grep", "-q", "/homing.service$", "/proc/self/cgroup"];
    assert_eq!(
        as_user(&[&["submit", "--wait", "--mem-limit", "1T", "--"], &is_in_unit[..]].concat()).code,
        0
    );

    let mut guests = [(); 3].map(|()| Guest::start(&lab, "70 later"));
    guests.iter().for_each(|guest| guest.go_away(&lab));
    for guest in &mut guests {
        writeln!(guest.input, "grow").unwrap();
        guest.running.wait_for_output(5 * WAIT_TIMEOUT, |output| output == b"ready\nready\n").unwrap();
    }
    wait_for("a program to come home for memory", || {
        home_return_reasons(&lab).iter().any(|reason| reason.contains("more memory than"))
    });
    assert_eq!(guests.map(|mut guest| guest.ask("check")), ["ok"; 3]);
}

const USE_MEMORY: &str = r#"
my $way = shift;
sub wait_for { select undef, undef, undef, 0.5 until -e "/tmp/$_[0]" }
open my $up, '>', "/tmp/$way.up" or die;
wait_for 'go';
my ($mebibyte, $name, $file, @heap) = ('x' x (1 << 20), 'data');
open $file, '>&=', syscall 319, $name, 0 or die if $way eq 'memfd';
open $file, '>', '/dev/shm/data' and unlink '/dev/shm/data' or die if $way eq 'shm_file';
$file ? syswrite $file, $mebibyte : push @heap, "$mebibyte$_" for 1 .. ($way eq 'fits' ? 16 : 48);
wait_for 'stop';
"#;

/// A guest that a version without delegation has placed in `system.slice` outlives the upgrade.
pub(crate) fn upgrade(ground: Backend, released: &Path) {
    let lab = lab(ground);
    let node = lab.node(2);
    let shared = programs_dir().unwrap().join("lab-another-version");
    fs::copy(released, &shared).unwrap();
    node.set_homing_binary(shared);
    let home = Installation::new(&lab, 1, released);
    lab.start_cluster().unwrap();
    let mut guest = Guest::start(&lab, "1");
    guest.go_away(&lab);

    install_units(node, "");
    assert_eq!(guest.ask("check"), "ok");
    println!("after the upgrade: {}", shell(node, FAMILIES));
    migrate(&lab, guest.running.pid(), "home");
    home.upgrade(&lab);
    let dry_run = ["move", "--dry-run", &guest.running.pid().to_string(), "n2"];
    wait_for("the new agent", || lab.node(1).homing(&dry_run).unwrap().code == 0);
    guest.go_away(&lab);
    wait_for("no group outside the subtree", || {
        shell(node, ALL_GROUPS).lines().all(|group| group.starts_with(SUBTREE))
    });
    assert!(shell(node, FAMILIES).starts_with(SUBTREE));
    assert_eq!(guest.ask("check"), "ok");
}

fn lab(ground: Backend) -> Lab {
    let lab = Lab::mixed(&[Backend::Namespaces, ground]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    lab.node(1).install(&HostileProgram::Limits.build(directory.path()).unwrap(), PROGRAM).unwrap();
    lab
}

/// Replaces the running agent by the service, with further `flags`.
fn install_units(node: &LabNode, flags: &str) {
    let log = format!("[Service]\nStandardOutput=append:{AGENT_LOG}\n");
    for (name, text) in [
        ("homing.service", include_str!("../../../node-agent/homing.service")),
        ("homing-guests.service", include_str!("../../../node-agent/homing-guests.service")),
        (
            "homing-temporary-files.service",
            include_str!("../../../node-agent/homing-temporary-files.service"),
        ),
    ] {
        let text = text.replace("bin/homing agent", &format!("bin/homing agent {flags}"));
        node.write_file(&format!("{UNITS}/{name}"), format!("{text}{log}").as_bytes()).unwrap();
    }
    let program = homing().unwrap().display().to_string();
    shell(node, &format!("mount -t tmpfs bin /usr/local/bin && ln -s {program} /usr/local/bin/homing"));
    let agent = shell(node, "pgrep -of ' agen[t] '");
    node.run(&["kill", &agent]).unwrap();
    wait_for("the end of the agent", || node.run(&["kill", "-0", &agent]).is_err());
    shell(node, "systemctl daemon-reload && systemctl start homing");
}

fn doctor(node: &LabNode) -> String {
    let text = node.homing(&["doctor"]).unwrap().text();
    println!("{text}");
    text
}

#[track_caller]
fn shell(node: &LabNode, script: &str) -> String {
    let finished = node.exec(&Program::new("sh").args(&["-c", script]).user(User::Root)).unwrap();
    let finished = finished.finish(2 * WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{script}: {}\n{}", String::from_utf8_lossy(&finished.stderr), node.logs());
    finished.text()
}

/// `limits.c` with a heap of some MiB, started at `n1`.
struct Guest {
    running: RunningProgram,
    input: ChildStdin,
}

impl Guest {
    fn start(lab: &Lab, arguments: &str) -> Guest {
        Guest::of_command(lab, &format!("{PROGRAM} heap {arguments}"))
    }

    /// Starts another program that prints `ready`.
    fn of_command(lab: &Lab, command: &str) -> Guest {
        // The machines have different CPUs.
        let script = format!("exec \"$0\" run --cpu-baseline x86-64-v2 -- {command}");
        let program = Program::new("sh").args(&[
            "-c",
            &script,
            &lab.node(1).homing_path().unwrap().display().to_string(),
        ]);
        let mut running = lab.node(1).exec(&program.user(User::Worker)).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        Guest { input: running.stdin().unwrap(), running }
    }

    /// Migrates the program to `n2`.
    fn go_away(&self, lab: &Lab) {
        wait_for("an answer from n2", || match try_to_migrate(lab, self.running.pid(), "n2") {
            Ok(()) => true,
            Err(reason) if super::is_emulator_late(lab, &reason) => false,
            Err(reason) => panic!("{reason}\n{}", lab.node(2).logs()),
        });
    }

    fn ask(&mut self, command: &str) -> String {
        let before = self.running.output_so_far().len();
        writeln!(self.input, "{command}").unwrap();
        self.running.wait_for_output(WAIT_TIMEOUT, |output| output[before..].ends_with(b"\n")).unwrap();
        String::from_utf8_lossy(&self.running.output_so_far()[before..]).trim().to_owned()
    }
}

const PROGRAM: &str = "/tmp/limits";
const SUBTREE: &str = "/sys/fs/cgroup/homing-guests.service";

const ALL_GROUPS: &str =
    "find /sys/fs/cgroup -ignore_readdir_race -name 'homing-guest-*' -o -name 'homing-outlives*'";

const TASKS: &str = "find /sys/fs/cgroup -ignore_readdir_race -name 'homing-task-*'";

/// Lists the groups of families, except those of the agent's trial migrations, whose node ID is zero.
const FAMILIES: &str =
    "find /sys/fs/cgroup -ignore_readdir_race -name 'homing-guest-*' ! -name 'homing-guest-00000000*'";
