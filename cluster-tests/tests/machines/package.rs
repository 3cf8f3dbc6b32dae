//! The life of the Debian package on three machines with systemd: the tutorial, which installs it, then a reboot,
//! a logout, upgrade, removal and purge. `packaging/check.sh` checks the other formats.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::systemd::{SHARED_DIR, SystemdContainer, SystemdLab};
use cluster_tests::lab::{Backend, homing};
use cluster_tests::support::wait_for;
use serde_json::Value;

use super::{logout, reboot, tutorial};

pub(crate) fn install_upgrade_and_purge(_: Backend) {
    let lab = SystemdLab::start(&["alpha", "bravo", "charlie"], CPU_QUOTA, &DEPENDENCIES).unwrap();
    let _logs = LogsOnPanic(&lab);
    let [alpha, bravo, charlie] = lab.containers() else { unreachable!() };
    prepare_files(&lab.shared_dir());
    on_all(&lab, |machine| {
        wait_for("systemd to boot", || machine.has_booted());
        root(machine, &format!("id {USER} || useradd --non-unique --uid 2345 --user-group {USER}"));
        root(machine, &format!("ln -s {SHARED_DIR}/1/homing_*.deb ."));
    });
    logout::start_logind(charlie);
    tutorial::play(&BTreeMap::from([("alpha", alpha), ("bravo", bravo), ("charlie", charlie)]));
    check_contents(alpha);
    wait_for("three Raft servers to vote", || {
        let report: Value = serde_json::from_str(&root(alpha, "homing raft status --json")).unwrap();
        report["raft"]["status"]["conf"]["voters"].as_array().is_some_and(|voters| voters.len() == 3)
    });
    assert_eq!(user(alpha, "homing nodes").matches(" server").count(), 3);

    // Scripts for machines without systemd work too.
    root(charlie, "homing agent");
    assert!(failure(charlie, "homing agent --no-balance").contains("already running as homing.service"));
    on_all(&lab, |machine| {
        root(machine, "systemctl is-enabled homing; systemctl is-active homing-guests");
    });

    reboot::workers_survive(alpha, bravo);
    reboot::a_job_survives(bravo);
    logout::semaphores_survive(charlie);

    let job = user(alpha, &format!("homing submit -- perl {SHARED_DIR}/workers.pl {WORKERS}"));
    let pid = wait_until_spread(alpha);
    let place = pin(alpha, pid);
    on_all(&lab, upgrade);
    wait_for("the pinned worker to be where it was", || place_of(alpha, pid).as_ref() == Some(&place));
    wait_until_spread(alpha);

    assert!(failure(alpha, "dpkg --remove homing").contains("jobs that have their home here are running"));
    root(alpha, "systemctl is-active homing");
    root(charlie, "dpkg --remove homing");
    assert_eq!(root(charlie, LEFTOVERS), "/etc/homing\n/var/lib/homing");

    user(alpha, &format!("touch stop; homing wait {job}"));
    check_rounds(&user(alpha, &format!("homing logs {job}")));
    wait_for("the job's parent to exit", || root(alpha, "pgrep -f 'job-paren[t]' || true").is_empty());
    on_all(&lab, |machine| {
        root(machine, "mkdir -p /etc/homing; touch /etc/homing/agent.toml; dpkg --purge homing");
        assert_eq!(root(machine, &format!("{LEFTOVERS}; getent group homing || true")), "");
    });
}

/// Runs one check of `packaging/check.sh` with the binary under test.
pub(crate) fn check(name: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/check.sh");
    let status = Command::new(script).arg(name).arg(homing().unwrap()).status().unwrap();
    assert!(status.success(), "packaging/check.sh {name}: {status}");
}

/// Builds two revisions of the packages from the binary under test, and adds the job's program.
fn prepare_files(shared: &Path) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/build.sh");
    let builds = ["1", "2"].map(|revision| {
        let mut command = Command::new(&script);
        command.args(["--formats", "deb,tar"]);
        command.args(["--uncompressed", "--revision", revision, "--output"]).arg(shared.join(revision));
        command.arg("--binary").arg(homing().unwrap()).spawn().unwrap()
    });
    let statuses = builds.map(|mut build| build.wait().unwrap());
    assert!(statuses.iter().all(|status| status.success()), "packaging/build.sh: {statuses:?}");
    let program = shared.join("workers.pl");
    fs::write(&program, include_str!("../../programs/workers.pl")).unwrap();
    fs::set_permissions(program, Permissions::from_mode(0o644)).unwrap();
}

fn check_contents(machine: &SystemdContainer) {
    let version = root(machine, "homing --version");
    assert!(version.starts_with(&format!("homing {} (", env!("CARGO_PKG_VERSION"))), "{version}");
    root(machine, "getent group homing; test -d /run/homing/wardens");
    root(machine, "bash -ec '. /usr/share/bash-completion/completions/homing; complete -p homing'");
    let in_tarball = root(machine, &format!("tar -tf {SHARED_DIR}/1/homing-*.tar"));
    let installed = root(machine, "dpkg --listfiles homing");
    assert!(installed.contains("/share/doc/homing/changelog"), "{installed}");
    for file in [
        "/bin/homing",
        "/lib/systemd/system/homing-guests.service",
        "/lib/systemd/system/homing-temporary-files.service",
        "/lib/systemd/logind.conf.d/homing.conf",
        "/share/man/man1/homing-submit.1.gz",
        "/_homing",
        "/homing.fish",
        "/share/doc/homing/copyright",
        "/share/doc/homing/third-party-licenses",
        "/share/doc/homing/docs/images/home-and-guest.svg",
        "/share/doc/homing/docs/reference/verbs.md",
    ] {
        for listing in [&in_tarball, &installed] {
            assert!(listing.lines().any(|line| line.ends_with(file)), "{file} is not in:\n{listing}");
        }
    }
    let notices =
        root(machine, &format!("tar -xOf {SHARED_DIR}/1/homing-*.tar --wildcards '*/third-party-licenses'"));
    for text in
        ["crates.io/crates/foca/", "Mozilla Public License", "Tokio Contributors", "/LICENSE-BoringSSL"]
    {
        assert!(notices.contains(text), "the notices lack {text}");
    }
    check_slurm_links(machine);
}

fn check_slurm_links(machine: &SystemdContainer) {
    let install = format!("dpkg --install {SHARED_DIR}/1/homing-slurm_*.deb >/dev/null");
    assert_eq!(root(machine, &format!("{install}; sbatch --version")).trim(), "slurm 22.05.8");
    root(machine, "dpkg --purge homing-slurm");
}

/// Installs the second revision, which must restart the agent but not the unit of the guest processes.
fn upgrade(machine: &SystemdContainer) {
    let main_pids = || {
        ["homing", "homing-guests"]
            .map(|unit| root(machine, &format!("systemctl show --value --property MainPID {unit}")))
    };
    let [old_agent, old_guests] = main_pids();
    root(machine, &format!("dpkg --install {SHARED_DIR}/2/homing_*.deb"));
    let [agent, guests] = main_pids();
    assert!(agent != old_agent && agent != "0", "the agent was {old_agent} and is {agent}");
    assert_eq!(guests, old_guests);
}

/// Waits until both other nodes have a worker, and returns the PID of one at `bravo`.
fn wait_until_spread(home: &SystemdContainer) -> u64 {
    let mut pid = None;
    wait_for("workers at bravo and charlie", || {
        let away = processes_away(home);
        let at = |node: &str| away.iter().find(|process| process["at"] == node)?["pid"].as_u64();
        pid = at("charlie").and(at("bravo"));
        pid.is_some()
    });
    pid.unwrap()
}

/// Pins a worker at `bravo` and returns its place.
fn pin(home: &SystemdContainer, pid: u64) -> (Value, Value) {
    let script = format!("homing pin {pid}; homing move {pid} bravo");
    let mut place = None;
    // The load balancer may have started another migration of this worker.
    wait_for("the worker to stay at bravo", || {
        let is_pinned = home.shell(USER, &script).unwrap().status.success();
        place = place_of(home, pid).filter(|(at, _)| is_pinned && at == "bravo");
        place.is_some()
    });
    place.unwrap()
}

/// Returns the node and the epoch of a process that is away.
fn place_of(home: &SystemdContainer, pid: u64) -> Option<(Value, Value)> {
    let process = processes_away(home).into_iter().find(|process| process["pid"] == pid)?;
    Some((process["at"].clone(), process["epoch"].clone()))
}

fn processes_away(home: &SystemdContainer) -> Vec<Value> {
    // Each poll uses some of the container's CPU quota, which the load balancer counts as load.
    thread::sleep(POLL_INTERVAL);
    let listed: Value = serde_json::from_str(&root(home, "homing ps --json")).unwrap();
    let processes = listed["processes"].as_array().unwrap();
    processes.iter().filter(|process| process["state"] == "away").cloned().collect()
}

/// Checks that each worker has printed each of its rounds once, in order, with the right total.
fn check_rounds(output: &str) {
    let mut rounds = BTreeMap::<&str, u64>::new();
    for line in output.lines() {
        let worker = line.split(' ').next().unwrap();
        let round = rounds.entry(worker).or_default();
        *round += 1;
        assert_eq!(line, format!("{worker} {round} {}", *round * TOTAL_PER_ROUND));
    }
    assert_eq!(rounds.len(), WORKERS, "{rounds:?}");
}

fn on_all(lab: &SystemdLab, action: impl Fn(&SystemdContainer) + Sync) {
    let action = &action;
    thread::scope(|scope| {
        for machine in lab.containers() {
            scope.spawn(move || action(machine));
        }
    });
}

#[track_caller]
pub(crate) fn root(machine: &SystemdContainer, script: &str) -> String {
    output_of(machine, "root", script)
}

#[track_caller]
pub(crate) fn user(machine: &SystemdContainer, script: &str) -> String {
    output_of(machine, USER, script)
}

#[track_caller]
fn output_of(machine: &SystemdContainer, account: &str, script: &str) -> String {
    let output = machine.shell(account, script).unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs a script that must fail as root, and returns its standard error.
#[track_caller]
fn failure(machine: &SystemdContainer, script: &str) -> String {
    let output = machine.shell("root", script).unwrap();
    assert_eq!(output.status.code(), Some(1), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Prints each machine's journal and processes if the test fails.
struct LogsOnPanic<'a>(&'a SystemdLab);

impl Drop for LogsOnPanic<'_> {
    fn drop(&mut self) {
        for machine in self.0.containers().iter().filter(|_| thread::panicking()) {
            if let Ok(output) = machine.shell("root", "journalctl --lines 60; ps -ef; homing ps") {
                println!("{}", String::from_utf8_lossy(&output.stdout));
            }
        }
    }
}

/// Lists homing's files, cgroups, units and processes.
const LEFTOVERS: &str = "
    find /etc /run /var /sys/fs/cgroup /usr/bin /usr/lib/systemd /usr/lib/*.d /usr/share/man/man1 /usr/share/doc/homin[g] \
        -path /var/lib/dpkg -prune -o -name '*homing*' -print 2>/dev/null || true
    systemctl list-units --all --no-legend 'homing*'
    pgrep --list-full homing || true";

/// The host's packages that the package depends on.
const DEPENDENCIES: [&str; 4] = ["libc6", "libgcc-s1", "passwd", "procps"];

/// Cores of each container, which its agent detects. Three such containers leave part of a two-core machine to the test.
const CPU_QUOTA: &str = "0.6";

/// The user of the tutorial.
pub(crate) const USER: &str = "ana";
const WORKERS: usize = 6;
const TOTAL_PER_ROUND: u64 = 500_000;
const POLL_INTERVAL: Duration = Duration::from_millis(300);
