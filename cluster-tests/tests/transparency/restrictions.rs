//! Repeats the tests under restrictions that only home's kernel knows of, as `NAME::under_RESTRICTION` and
//! `NAME::under_all`. The native run has the same restrictions.

use std::cell::RefCell;

use cluster_tests::harness::Tests;
use cluster_tests::lab::LabNode;
use cluster_tests::support::is_full;

use super::PROGRAM;
use Restriction::{Landlock, Mdwe, Mode711, Noexec, Undumpable};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Restriction {
    /// The program clears its dumpable flag.
    Undumpable,
    /// The executable is root's, and the user cannot read it.
    Mode711,
    /// The program can write files only in a few directories.
    Landlock,
    /// The program cannot make memory executable (`PR_SET_MDWE`).
    Mdwe,
    /// The working directory and `/dev/shm` are mounted `noexec`.
    Noexec,
}

impl Restriction {
    const ALL: [Restriction; 5] = [Undumpable, Mode711, Landlock, Mdwe, Noexec];

    /// The name in test names and in `restrictions.c`.
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    fn suits(self, test: &str) -> bool {
        !NEEDS_FREEDOM_FROM.iter().any(|(all, tests)| all.contains(&self) && tests.contains(&test))
    }
}

/// Tests, each of which is added together with its restricted variants.
pub(super) struct WithRestrictions(pub(super) Tests);

impl WithRestrictions {
    pub(super) fn on_namespaces(
        self,
        name: &str,
        run: impl Fn() + Copy + Send + 'static,
    ) -> WithRestrictions {
        let all: Vec<Restriction> = Restriction::ALL.into_iter().filter(|one| one.suits(name)).collect();
        let single = all.iter().filter(|_| is_full()).map(|one| (one.name(), vec![*one]));
        let is_selected = !all.is_empty() && (is_full() || SELECTION.contains(&name));
        let combined = is_selected.then(|| ("all".to_owned(), all.clone()));
        let tests = self.0.on_namespaces(name, move || run_under(Vec::new(), run));
        WithRestrictions(single.chain(combined).fold(tests, |tests, (label, restrictions)| {
            tests.on_namespaces(&format!("{name}::under_{label}"), move || run_under(restrictions, run))
        }))
    }
}

fn run_under(restrictions: Vec<Restriction>, run: impl Fn()) {
    CURRENT.set(restrictions);
    run();
}

pub(super) fn is_restricted() -> bool {
    CURRENT.with_borrow(|all| !all.is_empty())
}

/// Imposes the restrictions of the current test on every later run of the program.
pub(super) fn impose(home: &LabNode) {
    for restriction in CURRENT.with_borrow(Vec::clone) {
        home.write_file(&format!("/tmp/under_{}", restriction.name()), b"").unwrap();
        match restriction {
            Mode711 => drop(home.run(&["chmod", "711", PROGRAM]).unwrap()),
            Noexec => drop(home.run(&["sh", "-ec", MOUNT_NOEXEC, PROGRAM]).unwrap()),
            Undumpable | Landlock | Mdwe => {}
        }
    }
}

thread_local! {
    /// The restrictions of the test that this thread runs.
    static CURRENT: RefCell<Vec<Restriction>> = const { RefCell::new(Vec::new()) };
}

/// The program gets a mount of its own, so that it stays executable.
const MOUNT_NOEXEC: &str = r#"mount --bind "$0" "$0"
for dir in /tmp /dev/shm; do mount --rbind $dir $dir; mount -o remount,bind,noexec $dir; done"#;

/// The tests that run under all restrictions in the short suite too.
const SELECTION: [&str; 5] = [
    "restrictions_hold",
    "state_after_an_exec",
    "list_of_mappings",
    "named_memory_after_an_exit",
    "signal_ends_a_continued_transfer",
];

/// The tests that cannot run under a restriction, mostly because it forbids what they do natively too.
const NEEDS_FREEDOM_FROM: &[(&[Restriction], &[&str])] = &[
    // Root owns the program's files in `/proc`.
    (
        &[Undumpable, Mode711],
        &["own_memory_as_a_file", "memfd_opened_through_proc", "unlinked_memory_opened_through_proc"],
    ),
    // No rule can name the mount that `mq_open` uses.
    (&[Landlock], &["queue_notifies_a_thread"]),
    // These never migrate, and without `--allow-root` their capabilities are the first obstacle.
    (&Restriction::ALL, &["own_process_numbers", "own_time_namespace", "time_namespace_for_children"]),
    (&[Noexec], &["file_is_free_after_munmap", "mapped_file_becomes_executable"]),
    (&[Mdwe], &["generated_code_before_mdwe", "writable_code_before_mdwe"]),
];
