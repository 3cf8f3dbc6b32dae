use std::ffi::OsStr;
use std::fs::{self, File, FileTimes};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

use machine::clock::unix_ms;
use machine::procfs;
use machine::runs::{EntryUse, FileId};
use machine::user_files::PathFd;
use tempfile::TempDir;

use super::entry::{Entry, Shares};
use super::*;
use Verdict::{Doubtful, Unknown, Unused, Used};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Used,
    Unknown,
    Doubtful,
    Unused,
}

/// A directory whose events are applied only on request.
struct Watched {
    files: TemporaryFiles,
    directory: TempDir,
    run_dir: TempDir,
    started_unix_ms: u64,
    restore_unix_ms: (u64, u64),
    forks: Arc<Mutex<Forks>>,
}

impl Watched {
    /// Starts a record after `prepare` has run in the directory.
    fn after(prepare: &str) -> Watched {
        let [directory, run_dir] = [(); 2].map(|()| tempfile::tempdir_in("/dev/shm").unwrap());
        let mut watched = Watched {
            files: TemporaryFiles(Vec::new()),
            directory,
            run_dir,
            started_unix_ms: unix_ms(),
            restore_unix_ms: (0, 0),
            forks: Arc::default(),
        };
        watched.restart_after(prepare);
        watched
    }

    /// Starts a record that knows reaped processes.
    fn with_forks() -> Watched {
        let mut watched = Watched::after(":");
        watched.forks = Forks::watch().unwrap();
        watched.restart_after(":");
        watched
    }

    /// Ends the record, runs a script, and starts the next record.
    fn restart_after(&mut self, script: &str) {
        self.files = TemporaryFiles(Vec::new());
        drop(Script::run(self.directory.path(), script));
        let record = Mutex::new(Record::new(self.directory.path(), Arc::clone(&self.forks)).unwrap());
        let shared = SharedRecord::new(record, self.run_dir.path().join("use.json"));
        shared.load().unwrap();
        self.files.0.push(Arc::new(shared));
    }

    /// Runs a script, and applies its events while it is alive.
    fn run(&self, script: &str) -> Script {
        let script = Script::run(self.directory.path(), script);
        self.apply_events();
        script
    }

    fn apply_events(&self) {
        while !self.files.0[0].record.lock().catch_up(QUERY_TIMEOUT).unwrap() {}
    }

    /// Returns the script's use of the entry, as if the script had started at that time.
    fn recorded(&self, since_unix_ms: u64, script: &Script, name: &str) -> EntryUse {
        let path = self.directory.path().join(name);
        let (id, uid) = (FileId::of_link(&path).unwrap(), fs::metadata(&path).unwrap().uid());
        let query = TreeQuery {
            helper: (0, 0),
            uid,
            roots: vec![script.key()],
            since_unix_ms,
            restore_unix_ms: self.restore_unix_ms,
        };
        let mut found = self.files.used_by(&query).into_iter();
        found.find(|(other, _)| *other == id).map_or(EntryUse::UNKNOWN, |(_, its_use)| its_use)
    }

    fn use_since(&self, since_unix_ms: u64, script: &Script, name: &str) -> Verdict {
        match self.recorded(since_unix_ms, script, name) {
            EntryUse { is_used: true, .. } => Used,
            EntryUse { gap: Some(_), .. } => Unknown,
            EntryUse { has_unknown_reader: true, .. } | EntryUse { is_watched_late: true, .. } => Doubtful,
            _ => Unused,
        }
    }

    fn use_by(&self, script: &Script, name: &str) -> Verdict {
        self.use_since(self.started_unix_ms, script, name)
    }
}

/// A shell that has run its commands, and waits until this is dropped.
struct Script(Child);

impl Script {
    /// `pause` in the commands lets a descendant wait instead.
    fn run(directory: &Path, commands: &str) -> Script {
        let mut shell = Command::new("sh");
        shell.process_group(0).arg("-c").arg(format!("pause() {{ echo; read -r _; }}; {commands}; pause"));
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
        [("input", Used, Used), ("own", Used, Unused), ("shared", Used, Unused), ("unrelated", Unused, Used)]
    {
        assert_eq!([&job, &other].map(|it| watched.use_by(it, name)), [by_job, by_other], "{name}");
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_reaped_process_counts_for_those_that_have_forked_it() {
    let watched = Watched::with_forks();
    let other = watched.run("touch input; sh -c 'touch unrelated; :'");
    let job = watched.run("cat input; sh -c 'fallocate -l 1 own; :'; (setsid touch orphans &) | cat");
    for (name, by_job, by_other) in
        [("input", Used, Used), ("own", Used, Unused), ("orphans", Used, Unused), ("unrelated", Unused, Used)]
    {
        assert_eq!([&job, &other].map(|it| watched.use_by(it, name)), [by_job, by_other], "{name}");
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_change_without_an_open_is_a_use() {
    let watched = Watched::with_forks();
    let _other = watched.run("touch size mode time unrelated; mkdir shrunk directory; touch shrunk/part");
    let job = watched.run(
        "perl -e 'truncate q(size), 1; utime 1, 1, q(time); unlink q(shrunk/part)'; chmod 700 mode directory",
    );
    for name in ["size", "mode", "time", "shrunk", "directory"] {
        assert_eq!(watched.use_by(&job, name), Used, "{name}");
    }
    assert_ne!(watched.use_by(&job, "unrelated"), Used);
}

#[test]
#[ignore = "needs root and fanotify"]
fn an_unknown_process_and_the_time_before_the_record_leave_gaps() {
    let watched = Watched::after("mkdir -p old/deep");
    let job = watched.run("touch reaped; mkdir -p filled/early");
    fs::create_dir_all(watched.directory.path().join("unpacked/early")).unwrap();
    assert_eq!(watched.use_by(&job, "unpacked"), Doubtful);
    for name in ["old", "reaped", "filled"] {
        assert_eq!(watched.use_by(&job, name), Unknown, "{name}");
        assert_eq!(watched.use_since(unix_ms() + 1, &job, name), Unused, "{name}");
    }
    assert_eq!(watched.use_by(&watched.run(": >old/deep/new"), "old"), Used);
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
    assert_eq!([&job, &other].map(|it| watched.use_by(it, "name")), [Unused, Used]);
    assert_eq!(watched.use_by(&other, "after"), Used);
}

#[test]
#[ignore = "needs root and fanotify"]
fn lost_events_leave_a_gap_in_every_entry() {
    let watched = Watched::after("mkdir flood; chown 4242 flood");
    let job = watched.run(": >own");
    let _other = watched.run(": >unrelated");
    assert_eq!(watched.use_by(&job, "unrelated"), Unused);
    let queue = procfs::read_text("/proc/sys/fs/fanotify/max_queued_events").unwrap();
    for number in 0..=queue.trim().parse::<u32>().unwrap() {
        fs::write(watched.directory.path().join(format!("flood/{number}")), "").unwrap();
    }
    let _late = watched.run(": >missed");
    assert_eq!(
        ["own", "unrelated", "missed"].map(|name| watched.use_by(&job, name)),
        [Used, Unknown, Unknown]
    );
    assert!(
        watched.recorded(0, &job, "unrelated").gap.is_some_and(|(start, _)| start >= watched.started_unix_ms)
    );
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_users_flood_leaves_a_gap_only_in_their_own_entries() {
    let watched = Watched::after("chmod 1777 .");
    let (job, _other) = (watched.run(": >own"), watched.run(": >unrelated"));
    let as_flooder = |script: &str| {
        Script::run(
            watched.directory.path(),
            &format!("exec setpriv --reuid 4242 sh -c '{script}; echo; read -r _'"),
        )
    };
    let (shared, mut floods) = (&watched.files.0[0], vec![as_flooder("mkdir theirs")]);
    watched.apply_events();
    // The record is busy with something else meanwhile.
    let inbox = Arc::clone(&shared.record.lock().inbox);
    for _ in 0..5 {
        floods.push(as_flooder("for name in $(seq 10000); do : >theirs/$name; done"));
        Inbox::relieve(&inbox).unwrap();
    }
    let (_late, _missed) = (watched.run(": >late"), as_flooder("mkdir missed"));
    let uses = ["own", "unrelated", "late", "theirs", "missed"].map(|name| watched.use_by(&job, name));
    assert_eq!(uses, [Used, Unused, Unused, Unknown, Unknown]);
    loop {
        let Some(next_at) = shared.record.lock().recover_from_floods().unwrap() else { break };
        std::thread::sleep(next_at.saturating_duration_since(Instant::now()));
    }
    let calm = as_flooder(": >missed/part");
    assert_eq!(
        ["missed", "theirs"].map(|name| watched.use_since(unix_ms() + 1, &calm, name)),
        [Used, Unused]
    );
}

#[test]
#[ignore = "needs root and fanotify"]
fn only_a_users_own_flood_or_a_restart_leaves_a_gap_in_their_visits() {
    let mut watched = Watched::with_forks();
    let _owner =
        watched.run("chmod 1777 .; mkdir listed; touch read unused; mkfifo fifo; chown 7 listed read unused");
    let as_user = |uid: u32, script: &str| {
        let command = format!("exec setpriv --reuid {uid} sh -c '{script}; echo; read -r _'");
        Script::run(watched.directory.path(), &command)
    };
    let since_unix_ms = unix_ms() + 1;
    while unix_ms() < since_unix_ms {}
    let (job, flooder) =
        (as_user(4242, "ls listed; cat read"), as_user(4243, "mkdir theirs; mkdir -p deep/x/y/z"));
    let visit = |watched: &Watched, (uid, script): (u32, &Script), name: &str| {
        let id = FileId::of_link(watched.directory.path().join(name)).unwrap();
        let query = TreeQuery {
            helper: (0, 0),
            uid,
            roots: vec![script.key()],
            since_unix_ms,
            restore_unix_ms: (0, 0),
        };
        watched.files.used_by(&query).into_iter().find_map(|(other, visit)| (other == id).then_some(visit))
    };
    let is_used = ["read", "listed", "fifo", "unused", "deep"]
        .map(|name| Some(visit(&watched, (4242, &job), name)?.is_used));
    assert_eq!(is_used, [Some(true), Some(false), Some(false), None, None]);
    let (inbox, mut floods) = (Arc::clone(&watched.files.0[0].record.lock().inbox), Vec::new());
    for _ in 0..2 {
        floods.push(as_user(4243, "for name in $(seq 10000); do : >theirs/$name; done"));
        Inbox::relieve(&inbox).unwrap();
    }
    let have_gaps = |watched: &Watched| {
        watched.apply_events();
        [(4242, &job), (4243, &flooder)].map(|tree| visit(watched, tree, "").unwrap().gap.is_some())
    };
    assert_eq!(have_gaps(&watched), [false, true]);
    watched.restart_after(":");
    assert_eq!(have_gaps(&watched), [true, true]);
}

#[test]
fn an_entry_that_is_looked_up_again_keeps_its_place_in_a_full_share() {
    let (file, shares) = (PathFd::open_trusted("/".as_ref()).unwrap(), Shares::default());
    let mut all: Vec<Entry> = std::iter::from_fn(|| Entry::new(&file, &shares, None)).collect();
    assert!(Entry::new(&file, &shares, all.last_mut()).is_some());
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_read_in_a_new_directory_before_its_watch_has_an_unknown_reader() {
    let (watched, later) = (Watched::after(":"), SystemTime::now() + Duration::from_secs(1));
    let job = watched.run(":");
    for (name, is_read) in [("read", true), ("written", false)] {
        fs::create_dir(watched.directory.path().join(name)).unwrap();
        let file = File::create(watched.directory.path().join(name).join("part")).unwrap();
        if is_read {
            file.set_times(FileTimes::new().set_accessed(later)).unwrap();
        }
        assert_eq!(watched.recorded(0, &job, name).has_unknown_reader, is_read);
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_link_that_replaces_a_new_directory_is_not_followed() {
    let (watched, outside) = (Watched::after("mkdir entry"), tempfile::tempdir_in("/dev/shm").unwrap());
    let _swap = watched
        .run(&format!("mkdir entry/new; rmdir entry/new; ln -s {} entry/new", outside.path().display()));
    let visitor = watched.run(&format!(": >{}/file", outside.path().display()));
    assert_eq!(watched.use_since(unix_ms() + 1, &visitor, "entry"), Unused);
}

#[test]
#[ignore = "needs root and fanotify"]
fn an_unknown_reader_leaves_no_gap_in_the_changes_and_an_unknown_writer_does() {
    let watched = Watched::after(":");
    let _other = watched.run(": >read; : >appended");
    let job = watched.run("cat read; (: >>appended)");
    assert_eq!(["read", "appended"].map(|name| watched.use_by(&job, name)), [Doubtful, Unknown]);
    // This file is closed by a process that is gone at the next event.
    drop(watched.run("exec 3>download"));
    assert_eq!(watched.use_by(&job, "download"), Unused);
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_file_keeps_its_users_when_another_process_renames_it() {
    let watched = Watched::after("mkdir below; : >below/old");
    let (job, path) = (watched.run(": >part"), watched.directory.path());
    for (from, to, expected) in
        [("part", "whole", Used), ("whole", "part", Used), ("below/old", "old", Unknown)]
    {
        fs::rename(path.join(from), path.join(to)).unwrap();
        assert_eq!(watched.use_by(&job, to), expected, "{to}");
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_file_that_is_moved_out_of_an_entry_has_the_users_of_that_entry() {
    let watched = Watched::with_forks();
    let path = watched.directory.path();
    fs::create_dir(path.join("build")).unwrap();
    watched.apply_events();
    let (maker, bystander) =
        (watched.run(": >build/file; mkdir build/tree; : >build/tree/part"), watched.run(":"));
    let since_unix_ms = unix_ms() + 1;
    while unix_ms() < since_unix_ms {}
    for name in ["file", "tree"] {
        fs::rename(path.join("build").join(name), path.join(name)).unwrap();
        assert_eq!(
            [&maker, &bystander].map(|it| watched.use_since(since_unix_ms, it, name)),
            [Used, Unused],
            "{name}"
        );
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_move_into_an_entry_and_one_between_nested_entries_keep_the_users() {
    let watched = Watched::after("mkdir -p spool user/7/work; chown 4242 spool");
    let (job, path) = (watched.run(": >top; : >user/7/work/part"), watched.directory.path());
    for (from, to, entry) in
        [("top", "spool/top", "spool"), ("user/7/work/part", "user/7/whole", "user/7/whole")]
    {
        fs::rename(path.join(from), path.join(to)).unwrap();
        assert_eq!(watched.use_by(&job, entry), Used, "{to}");
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn opened_files_beyond_the_limit_are_reported_and_displace_the_oldest() {
    let watched = Watched::after(
        "mkdir many few; cd many; touch $(seq 10001) ../few/pack; chown 4242 . ../few; chmod 755 ..",
    );
    let as_owner =
        |script: &str| watched.run(&format!("exec setpriv --reuid 4242 sh -c '{script}; echo; read -r _'"));
    let flood = as_owner("for file in many/*; do : <$file; done");
    assert!(watched.recorded(0, &flood, "many").lacks_opened_files);
    let job = as_owner(": <few/pack");
    assert!(!watched.recorded(0, &job, "few").lacks_opened_files);
    let pack = FileId::of_link(watched.directory.path().join("few/pack")).unwrap();
    assert!(watched.files.0[0].record.lock().entries[OsStr::new("few")].opened_since(0).eq([pack]));
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_process_with_too_many_ancestors_is_unknown() {
    let watched = Watched::after(":");
    let nest = "nest() { if [ $1 = 0 ]; then : >$2; pause; else (nest $(($1 - 1)) $2; :); fi; exit; }";
    for (depth, name, expected) in [(100, "deep", Used), (130, "deeper", Unknown)] {
        assert_eq!(watched.use_by(&watched.run(&format!("{nest}; nest {depth} {name}")), name), expected);
    }
}

#[test]
#[ignore = "needs root and fanotify"]
fn an_orphan_and_a_directory_of_another_owner_count() {
    let watched = Watched::after("mkdir -p site/prepared; mkfifo go; chown 4242 site");
    let job = watched.run(": >site/prepared/result; ( (read -r _ <go; : >orphans; pause) <&3 &) 3<&0; echo >go; read -r _; exit");
    assert_eq!(["site", "orphans"].map(|name| watched.use_by(&job, name)), [Used; 2]);
}

#[test]
#[ignore = "needs root and fanotify"]
fn renaming_a_tree_over_and_over_exhausts_only_its_owners_listings() {
    let watched = Watched::after("mkdir -p tree other/deep; cd tree; mkdir $(seq 500)");
    let path = watched.directory.path();
    chown(path.join("tree"), Some(4242), None).unwrap();
    let bystander = watched.run(":");
    for (from, to) in
        [("tree", "moved"), ("moved", "tree")].repeat(15).into_iter().chain([("other", "renamed")])
    {
        fs::rename(path.join(from), path.join(to)).unwrap();
        watched.apply_events();
    }
    assert_eq!(
        ["tree", "renamed"].map(|name| watched.use_since(u64::MAX, &bystander, name)),
        [Unknown, Unused]
    );
}

#[test]
#[ignore = "needs root and fanotify"]
fn a_restart_keeps_the_users_and_leaves_a_gap_only_for_its_duration() {
    let mut watched = Watched::after(":");
    let (job, _other) = (watched.run(": >own"), watched.run(": >unrelated"));
    let stopped_unix_ms = unix_ms();
    watched.restart_after(": >missed");
    assert_eq!(["own", "missed"].map(|name| watched.use_by(&job, name)), [Used, Unknown]);
    let (start, end) = watched.recorded(0, &job, "unrelated").gap.unwrap();
    assert!([stopped_unix_ms, start, end, unix_ms()].is_sorted());
    watched.restore_unix_ms = (end, end);
    assert_eq!(watched.recorded(0, &job, "unrelated").gap, Some((0, end)));
}

#[test]
#[ignore = "needs root and fanotify"]
fn entries_in_roots_directories_have_records_of_their_own() {
    let watched = Watched::after("mkdir -p site/old user/7");
    let (job, _other) = (
        watched.run(": >site/own; : >site/old/part; : >user/7/own"),
        watched.run(": >site/other; : >user/7/other"),
    );
    let uses = ["site/own", "site/old", "user/7/own", "site/other", "user/7/other"]
        .map(|name| watched.use_by(&job, name));
    assert_eq!(uses, [Used, Used, Used, Unused, Unused]);
}
