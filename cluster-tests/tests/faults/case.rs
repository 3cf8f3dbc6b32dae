//! Fixtures of the fault tests: a cluster that checks for leaks, and a self-checking program.

use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Ground, Lab, Program, Running, User, control_groups, is_deserted, programs};
use cluster_tests::support::{self, PATIENCE, migrate, nobody_is_away, place, wait_for};

/// Starts a cluster of `count` nodes that is checked for leaks when the test ends.
pub(crate) fn cluster(ground: Ground, count: u8) -> Census {
    cluster_with(ground, count, |lab| lab.start_cluster().unwrap())
}

/// Like [`cluster`], but `start` sets up the cluster.
pub(crate) fn cluster_with(ground: Ground, count: u8, start: impl FnOnce(&Lab)) -> Census {
    let groups = control_groups();
    let lab = Lab::new(ground, count).unwrap();
    start(&lab);
    let mounts = mounts(&lab);
    Census { lab: Some(lab), groups, mounts }
}

/// The lab of one test. When dropped after a successful test, it checks that exited programs left nothing at the nodes,
/// and that the nodes left nothing on this machine.
pub(crate) struct Census {
    lab: Option<Lab>,
    /// The cgroups that existed before the lab was created.
    groups: BTreeSet<PathBuf>,
    /// Number of mounts at each node when the test started.
    mounts: Vec<usize>,
}

impl Deref for Census {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        self.lab.as_ref().expect("the lab is only taken on drop")
    }
}

impl DerefMut for Census {
    fn deref_mut(&mut self) -> &mut Lab {
        self.lab.as_mut().expect("the lab is only taken on drop")
    }
}

impl Drop for Census {
    fn drop(&mut self) {
        let Some(lab) = self.lab.take() else { return };
        if thread::panicking() {
            return;
        }
        wait_for("all wardens and bodies to exit", || {
            nobody_is_away(&lab) && lab.nodes().iter().all(|node| node.home_wardens().is_empty())
        });
        let deadline = Instant::now() + HELD_MAX;
        loop {
            let held: Vec<String> = lab.nodes().iter().flat_map(|node| node.held().unwrap()).collect();
            if held.is_empty() {
                break;
            }
            assert!(Instant::now() < deadline, "resources still held after {HELD_MAX:?}: {held:#?}");
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(mounts(&lab), self.mounts, "the number of mounts at the nodes has changed");
        let traces = lab.traces().unwrap();
        drop(lab);
        let left = traces.left_after(support::PATIENCE);
        assert!(left.is_empty(), "leaked on this machine: {left:?}");
        // Cgroups of concurrent tests are either in use or about to be removed.
        let left = || -> Vec<PathBuf> {
            let new = control_groups().into_iter().filter(|group| !self.groups.contains(group));
            new.filter(|group| is_deserted(group)).collect()
        };
        wait_for(&format!("removal of the cgroups {:?}", left()), || left().is_empty());
    }
}

fn mounts(lab: &Lab) -> Vec<usize> {
    lab.nodes().iter().map(|node| node.mounts().unwrap()).collect()
}

/// A self-checking program whose home is `n1`. It writes numbered records to a file, a pipe and a connection until the
/// stop file appears.
pub(crate) struct Ledger<'a> {
    lab: &'a Lab,
    running: Running,
}

impl<'a> Ledger<'a> {
    /// Starts the program at home.
    pub(crate) fn start(lab: &'a Lab) -> Ledger<'a> {
        let home = lab.node(1);
        home.install(&programs().unwrap().join("ledger"), "/tmp/ledger").unwrap();
        home.run(&["rm", "-f", ENOUGH]).unwrap();
        let ledger = Program::new("/tmp/ledger").args(&["/tmp/records", RECORDS_MAX, ENOUGH]);
        let running = home.exec(&ledger.user(User::Worker)).unwrap();
        Ledger { lab, running }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }

    /// Returns the number of records written so far.
    pub(crate) fn written(&self) -> usize {
        self.running.output_so_far().iter().filter(|&&byte| byte == b'\n').count()
    }

    /// Returns whether the program has exited.
    pub(crate) fn has_ended(&self) -> bool {
        self.running.whole().has_ended()
    }

    /// Waits until the program has written ten more records.
    #[track_caller]
    pub(crate) fn wait_for_more(&self) {
        let enough = self.written() + 10;
        wait_for("more records", || self.written() >= enough);
    }

    /// Brings the program home if it is away, and waits for its home warden to exit, so that the next migration starts
    /// a new one.
    #[track_caller]
    pub(crate) fn bring_home(&self) {
        if place(self.lab, self.pid()).is_none_or(|(at, _)| at != "n1") {
            migrate(self.lab, self.pid(), "home");
        }
        wait_for("the home warden to exit", || self.lab.node(1).home_wardens().is_empty());
    }

    /// Observes the program for `time` and returns the longest gap between two records.
    pub(crate) fn longest_gap(&self, time: Duration) -> Duration {
        let (began, mut last, mut seen, mut longest) = (Instant::now(), Instant::now(), 0, Duration::ZERO);
        while began.elapsed() < time {
            let written = self.written();
            if written != seen {
                longest = longest.max(last.elapsed());
                (seen, last) = (written, Instant::now());
            }
            thread::sleep(Duration::from_millis(1));
        }
        longest.max(last.elapsed())
    }

    /// Migrates the program once more, brings it home and stops it. Asserts that its output is correct and that nothing
    /// is left.
    pub(crate) fn ends_well(self) {
        self.wait_for_more();
        for to in ["n3", "home"] {
            migrate(self.lab, self.pid(), to);
            self.wait_for_more();
        }
        let Ledger { lab, running } = self;
        lab.node(1).write_file(ENOUGH, b"").unwrap();
        let finished = running.finish(PATIENCE).unwrap();
        let text = finished.text();
        let lines: Vec<&str> = text.lines().collect();
        let (last, records) = lines.split_last().unwrap();
        let errors = String::from_utf8_lossy(&finished.errors);
        assert_eq!((finished.code, *last), (0, format!("end {}", records.len()).as_str()), "{errors}");
        let numbers = records.iter().map(|line| line.split(' ').nth(1).and_then(|word| word.parse().ok()));
        assert!(numbers.eq((1..=records.len()).map(Some)), "records are missing, duplicated or out of order");
        wait_for("all wardens and bodies to exit", || {
            nobody_is_away(lab) && lab.nodes().iter().all(|node| node.home_wardens().is_empty())
        });
    }
}

/// Time allowed for a family's resources to be released after it exits.
const HELD_MAX: Duration = Duration::from_secs(20);

/// File whose creation stops the ledger program.
const ENOUGH: &str = "/tmp/enough";

/// Number of records after which the program exits even without the stop file.
const RECORDS_MAX: &str = "10000000";
