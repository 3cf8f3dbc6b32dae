use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use machine::clock::unix_ms;
use machine::procfs;
use machine::runs::FileId;
use tempfile::TempDir;

use super::*;

/// A directory whose events are applied only on request.
struct Watched {
    directory: TempDir,
    files: TemporaryFiles,
    started_unix_ms: u64,
}

impl Watched {
    /// Starts a record after `prepare` has run in the directory.
    fn after(prepare: &str) -> Watched {
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let started_unix_ms = unix_ms();
        drop(Script::run(directory.path(), prepare));
        let mut record = Record::new(directory.path()).unwrap();
        record.scan().unwrap();
        Watched { directory, files: TemporaryFiles(vec![Arc::new(Mutex::new(record))]), started_unix_ms }
    }

    /// Runs a script, and applies its events while it is alive.
    fn run(&self, script: &str) -> Script {
        let script = Script::run(self.directory.path(), script);
        self.apply_events();
        script
    }

    fn apply_events(&self) {
        while self.files.0[0].lock().apply_events().unwrap() {}
    }

    /// Returns whether the script has used the entry, if that is known for the time since `since_unix_ms`.
    fn is_used_since(&self, since_unix_ms: u64, script: &Script, name: &str) -> Option<bool> {
        let uid = rustix::process::geteuid().as_raw();
        let query = TreeQuery { helper: (0, 0), uid, roots: vec![script.key()], since_unix_ms };
        let TemporaryUse { used, unused } = self.files.used_by(&query);
        let id = FileId::of_link(self.directory.path().join(name)).unwrap();
        (used.contains(&id) || unused.contains(&id)).then(|| used.contains(&id))
    }

    fn is_used(&self, script: &Script, name: &str) -> Option<bool> {
        self.is_used_since(self.started_unix_ms, script, name)
    }
}

/// A shell that has run its commands, and waits until this is dropped.
struct Script(Child);

impl Script {
    /// `pause` in the commands lets a descendant wait instead.
    fn run(directory: &Path, commands: &str) -> Script {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("pause() {{ echo; read -r _; }}; {commands}; pause"));
        let mut child =
            shell.current_dir(directory).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        Script(child)
    }

    fn key(&self) -> ProcessKey {
        (self.0.id(), procfs::start_ticks(self.0.id()).unwrap())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // This closes its input.
        self.0.wait().unwrap();
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn an_entry_is_used_by_the_ancestors_of_a_process_that_creates_or_opens_a_file_in_it() {
    let watched = Watched::after(":");
    let other = watched.run(": >input; : >unrelated");
    for directory in ["shared", "shared/deep"] {
        fs::create_dir(watched.directory.path().join(directory)).unwrap();
        watched.apply_events();
    }
    let job = watched.run("(: <input; : >own; : >shared/deep/part; pause)");
    for (name, by_job, by_other) in
        [("input", true, true), ("own", true, false), ("shared", true, false), ("unrelated", false, true)]
    {
        assert_eq!(
            [&job, &other].map(|it| watched.is_used(it, name)),
            [by_job, by_other].map(Some),
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_reaped_process_and_the_time_before_the_record_leave_gaps() {
    let watched = Watched::after("mkdir -p old/deep");
    let job = Script::run(watched.directory.path(), "touch reaped");
    fs::create_dir_all(watched.directory.path().join("filled/early")).unwrap();
    for name in ["old", "reaped", "filled"] {
        assert_eq!(watched.is_used(&job, name), None, "{name}");
        assert_eq!(watched.is_used_since(unix_ms() + 1, &job, name), Some(false), "{name}");
    }
    assert_eq!(watched.is_used(&watched.run(": >old/deep/new"), "old"), Some(true));
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_renamed_directory_is_followed_and_a_deleted_name_forgets_its_users() {
    let watched = Watched::after("mkdir -p before/deep");
    let (job, path) = (watched.run(": >name"), watched.directory.path());
    fs::rename(path.join("before"), path.join("after")).unwrap();
    fs::remove_file(path.join("name")).unwrap();
    watched.apply_events();
    let other = watched.run(": >name; : >after/deep/part");
    assert_eq!([&job, &other].map(|it| watched.is_used(it, "name")), [Some(false), Some(true)]);
    assert_eq!(watched.is_used(&other, "after"), Some(true));
}

#[test]
#[ignore = "needs root and fanotify"]
fn lost_events_leave_a_gap_in_every_entry() {
    let watched = Watched::after("mkdir flood");
    let job = watched.run(": >own");
    let _other = watched.run(": >unrelated");
    assert_eq!(watched.is_used(&job, "unrelated"), Some(false));
    let queue = procfs::read_text("/proc/sys/fs/fanotify/max_queued_events").unwrap();
    for number in 0..=queue.trim().parse::<u32>().unwrap() {
        fs::write(watched.directory.path().join(format!("flood/{number}")), "").unwrap();
    }
    let _late = watched.run(": >missed");
    assert_eq!(
        ["own", "unrelated", "missed"].map(|name| watched.is_used(&job, name)),
        [Some(true), None, None]
    );
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_link_that_replaces_a_new_directory_is_not_followed() {
    let (watched, outside) = (Watched::after("mkdir entry"), tempfile::tempdir_in("/dev/shm").unwrap());
    let _swap = watched
        .run(&format!("mkdir entry/new; rmdir entry/new; ln -s {} entry/new", outside.path().display()));
    let visitor = watched.run(&format!(": >{}/file", outside.path().display()));
    assert_eq!(watched.is_used_since(unix_ms() + 1, &visitor, "entry"), Some(false));
}
