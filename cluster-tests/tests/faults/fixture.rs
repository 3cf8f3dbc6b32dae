//! Fixtures of the fault tests: a cluster that checks for leaks, and a self-checking program.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{
    Backend, Lab, Program, RunningProgram, User, control_groups, is_cgroup_empty, programs_dir,
};
use cluster_tests::support::{self, WAIT_TIMEOUT, location_and_state, migrate, no_process_is_away, wait_for};
use inner_loops::text::count_lines;
use transport::NodeId;
use transport::identity::NodeIdentity;

/// Starts a cluster of `count` nodes that is checked for leaks when the test ends.
pub(crate) fn cluster(backend: Backend, count: u8) -> LeakCheckedLab {
    cluster_with(backend, count, |lab| lab.start_cluster().unwrap())
}

/// Like [`cluster`], but `start` sets up the cluster.
pub(crate) fn cluster_with(backend: Backend, count: u8, start: impl FnOnce(&Lab)) -> LeakCheckedLab {
    checked(|| Lab::new(backend, count).unwrap(), start)
}

/// Like [`cluster`], for tests that need a file system whose changes home can follow.
pub(crate) fn cluster_on_tmpfs(backend: Backend, count: u8) -> LeakCheckedLab {
    checked(|| Lab::on_tmpfs(backend, count).unwrap(), |lab| lab.start_cluster().unwrap())
}

fn checked(create: impl FnOnce() -> Lab, start: impl FnOnce(&Lab)) -> LeakCheckedLab {
    let groups = control_groups();
    let lab = create();
    start(&lab);
    let mount_counts = count_mounts(&lab);
    let node_ids = node_ids(&lab);
    LeakCheckedLab { lab: Some(lab), groups, mount_counts, node_ids }
}

/// The lab of one test. When dropped after a successful test, it checks that exited programs left nothing at the nodes,
/// and that the nodes left nothing on this machine.
pub(crate) struct LeakCheckedLab {
    lab: Option<Lab>,
    /// The cgroups that existed before the lab was created.
    groups: BTreeSet<PathBuf>,
    /// Number of mounts at each node when the test started.
    mount_counts: Vec<usize>,
    /// The IDs that the nodes have had. A node that joins again gets a new one.
    node_ids: Vec<NodeId>,
}

impl Deref for LeakCheckedLab {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        self.lab.as_ref().expect("the lab is only taken on drop")
    }
}

impl DerefMut for LeakCheckedLab {
    fn deref_mut(&mut self) -> &mut Lab {
        self.lab.as_mut().expect("the lab is only taken on drop")
    }
}

impl Drop for LeakCheckedLab {
    fn drop(&mut self) {
        let Some(lab) = self.lab.take() else { return };
        if thread::panicking() {
            return;
        }
        wait_for("all wardens and bodies to exit", || {
            no_process_is_away(&lab) && lab.nodes().iter().all(|node| node.home_wardens().is_empty())
        });
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let held: Vec<String> =
                lab.nodes().iter().flat_map(|node| node.family_resources().unwrap()).collect();
            if held.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "resources still held after {RELEASE_TIMEOUT:?}: {held:#?}");
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(count_mounts(&lab), self.mount_counts, "the number of mounts at the nodes has changed");
        let traces = lab.host_resources().unwrap();
        self.node_ids.extend(node_ids(&lab));
        assert!(!self.node_ids.is_empty(), "no node has a certificate");
        drop(lab);
        let leaked = traces.remaining_after(support::WAIT_TIMEOUT);
        assert!(leaked.is_empty(), "leaked on this machine: {leaked:?}");
        let leaked = || -> Vec<PathBuf> {
            let new = control_groups().into_iter().filter(|group| !self.groups.contains(group));
            new.filter(|group| !is_foreign_cgroup(group, &self.node_ids) && is_cgroup_empty(group)).collect()
        };
        wait_for(&format!("removal of the cgroups {:?}", leaked()), || leaked().is_empty());
    }
}

/// Returns the IDs of the nodes that have joined a cluster.
fn node_ids(lab: &Lab) -> Vec<NodeId> {
    let certificates = lab.nodes().iter().filter_map(|node| node.read_file(CERTIFICATE_FILE).ok());
    certificates
        .filter_map(|pem| NodeIdentity::id_from_certificate(&String::from_utf8_lossy(&pem)).ok())
        .collect()
}

/// Returns whether a cgroup's path names another test process, or a node that is not among `nodes`.
fn is_foreign_cgroup(group: &Path, nodes: &[NodeId]) -> bool {
    let path = group.to_string_lossy();
    let owner = |prefix: &str| path.split_once(prefix).and_then(|(_, rest)| rest.split('-').next());
    owner("/homing-lab-").is_some_and(|pid| pid.parse::<u32>() != Ok(std::process::id()))
        || owner("/homing-guest-").is_some_and(|id| !nodes.iter().map(NodeId::to_string).any(|own| own == id))
}

fn count_mounts(lab: &Lab) -> Vec<usize> {
    lab.nodes().iter().map(|node| node.mount_count().unwrap()).collect()
}

/// A self-checking program whose home is `n1`. It writes numbered records to a file, a pipe and a connection until the
/// stop file appears.
pub(crate) struct Ledger<'a> {
    lab: &'a Lab,
    running: RunningProgram,
}

impl<'a> Ledger<'a> {
    /// Starts the program at home. In the default tier it leaves most of the CPU time to other tests.
    pub(crate) fn start(lab: &'a Lab) -> Ledger<'a> {
        Ledger::start_with_pause(lab, if support::is_full() { "1" } else { "10" })
    }

    /// Starts the program for a fault that should meet calls in flight.
    pub(crate) fn start_busy(lab: &'a Lab) -> Ledger<'a> {
        Ledger::start_with_pause(lab, "1")
    }

    fn start_with_pause(lab: &'a Lab, pause_ms: &str) -> Ledger<'a> {
        let home = lab.node(1);
        home.install(&programs_dir().unwrap().join("ledger"), "/tmp/ledger").unwrap();
        home.run(&["rm", "-f", STOP_FILE]).unwrap();
        let ledger = Program::new("/tmp/ledger").args(&["/tmp/records", RECORDS_MAX, STOP_FILE, pause_ms]);
        let running = home.exec(&ledger.user(User::Worker)).unwrap();
        Ledger { lab, running }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }

    /// Returns the number of records written so far.
    pub(crate) fn written(&self) -> usize {
        count_lines(&self.running.output_so_far())
    }

    /// Returns whether the program has exited.
    pub(crate) fn has_ended(&self) -> bool {
        self.running.main_process().has_exited()
    }

    /// Waits until the program has written ten more records.
    #[track_caller]
    pub(crate) fn wait_for_progress(&self) {
        let target_count = self.written() + 10;
        wait_for("more records", || self.written() >= target_count);
    }

    /// Brings the program home if it is away, and waits for its home warden to exit, so that the next migration starts
    /// a new one.
    #[track_caller]
    pub(crate) fn bring_home(&self) {
        if location_and_state(self.lab, self.pid()).is_none_or(|(at, _)| at != "n1") {
            migrate(self.lab, self.pid(), "home");
        }
        wait_for("the home warden to exit", || self.lab.node(1).home_wardens().is_empty());
    }

    /// Lets a fault last for `time`, and asserts that the program still makes progress under it.
    #[track_caller]
    pub(crate) fn assert_runs_after(&self, time: Duration) {
        thread::sleep(time);
        self.wait_for_progress();
    }

    /// Migrates the program once more, brings it home and stops it. Asserts that its output is correct and that nothing
    /// is left.
    pub(crate) fn finish_and_verify(self) {
        self.wait_for_progress();
        for to in ["n3", "home"] {
            migrate(self.lab, self.pid(), to);
            self.wait_for_progress();
        }
        let Ledger { lab, running } = self;
        lab.node(1).write_file(STOP_FILE, b"").unwrap();
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        let text = finished.text();
        let lines: Vec<&str> = text.lines().collect();
        let (last, records) = lines.split_last().unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr);
        assert_eq!((finished.code, *last), (0, format!("end {}", records.len()).as_str()), "{errors}");
        let numbers = records.iter().map(|line| line.split(' ').nth(1).and_then(|word| word.parse().ok()));
        assert!(numbers.eq((1..=records.len()).map(Some)), "records are missing, duplicated or out of order");
        wait_for("all wardens and bodies to exit", || {
            no_process_is_away(lab) && lab.nodes().iter().all(|node| node.home_wardens().is_empty())
        });
    }
}

const CERTIFICATE_FILE: &str = "/var/lib/homing/identity/node.crt";

/// Time allowed for a family's resources to be released after it exits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// File whose creation stops the ledger program.
const STOP_FILE: &str = "/tmp/enough";

/// Number of records after which the program exits even without the stop file.
const RECORDS_MAX: &str = "10000000";
