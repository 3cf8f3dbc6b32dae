//! Each kind of change withdraws the promises that it affects, and some things are never promised.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::Access;

use crate::fixture::Question::{self, Content, Lstat, Open, ReadLink, Stat};
use crate::fixture::{Fixture, on_each_file_system, settle_access_time};

const EXISTS: Question = Question::Access(Access::EXISTS);

/// A question, its path, and a command that changes the answer. The command runs in the working directory `top/cwd`.
const CHANGES: &[(Question, &str, &str)] = &[
    (Stat, "dir/file", "echo more >>dir/file"),
    (Stat, "dir/file", "perl -e 'truncate \"dir/file\", 1'"),
    (Stat, "dir/file", "fallocate -l 1M dir/file"),
    (Stat, "dir/file", "chmod 600 dir/file"),
    (Stat, "dir/file", "chown 1 dir/file"),
    (Stat, "dir/file", "touch -h -m -d 2001-01-01 dir/file"),
    (Stat, "dir/file", "touch -h -a -d 2001-01-01 dir/file"),
    (Stat, "dir/file", "ln dir/file ../elsewhere"),
    (Stat, "dir/file", "echo more >>../hard-link"),
    (Stat, "dir/file", "rm ../hard-link"),
    (Stat, "dir/file", "mv other dir/file"),
    (Stat, "dir/file", "rm dir/file"),
    (Stat, "dir/file", "mv dir moved"),
    (Stat, "dir/file", "chmod 700 dir"),
    (Stat, "dir/file", "mount -t tmpfs tmpfs dir"),
    (Stat, "dir/file", "mount --bind other dir/file"),
    (Stat, "link/file", "ln -sfn . link"),
    (Stat, "dir", "touch dir/new"),
    (Stat, "dir", "mkdir dir/new"),
    (Stat, "dir", "touch -h -m -d 2001-01-01 dir"),
    (Stat, "dir", "touch -h -a -d 2001-01-01 dir"),
    (Stat, ".", "cd .. && rm -r cwd"),
    (Stat, "..", "mv ../cwd ../../moved"),
    (Lstat, "dir/file", "ln -sf ../other dir/file"),
    (EXISTS, "../cwd/dir", "chmod 700 .."),
    (EXISTS, "dir/new", "mkfifo dir/new"),
    (EXISTS, "dir/new", "ln other dir/new"),
    (EXISTS, "other/", "rm other && mkdir other"),
    (Question::Access(Access::EXEC_OK), "other", "chmod +x other"),
    (Question::Access(Access::READ_OK), "other", "chmod 600 other"),
    (ReadLink, "link", "ln -sfn other link"),
    (ReadLink, "other", "ln -sf dir other"),
    (Content, "dir/file", "echo changed >../hard-link"),
    (Content, "dir/file", "chmod 600 dir/file"),
    (Content, "link/file", "mv dir moved"),
    (Content, "dir", "touch dir/new"),
    (Content, "dir", "mv dir/file dir/renamed"),
    (Content, "dir", "chmod 711 dir"),
    (Open, "dir/new", "mv other dir/new"),
    (Open, "new/file", "ln -s dir new"),
];

/// Returns the commands that change `dir/file` itself.
pub(crate) fn changes_of_a_file() -> impl Iterator<Item = &'static str> {
    CHANGES.iter().map(|(_, _, command)| *command).take_while(|command| !command.starts_with("mv dir"))
}

pub(crate) fn populated(base: &Path, name: &str) -> Fixture {
    let fixture = Fixture::new(base.join(name).join("top/cwd"));
    run(&fixture, "mkdir dir && touch dir/file && ln dir/file ../hard-link && ln -s dir link");
    ["dir/file", "other"].into_iter().for_each(|path| fixture.write(path, b"content"));
    settle_access_time(&fixture.dir.join("dir"));
    fixture
}

pub(crate) fn run(fixture: &Fixture, command: &str) {
    let status = Command::new("sh").args(["-ec", command]).current_dir(&fixture.dir).status().unwrap();
    assert!(status.success(), "{command}");
}

#[test]
#[ignore = "needs root"]
fn every_change_withdraws_its_promise() {
    on_each_file_system(|base| {
        for (index, (question, path, command)) in CHANGES.iter().enumerate() {
            let mut fixture = populated(base, &index.to_string());
            let before = fixture.wait_until_cached(*question, path);
            assert_eq!(before, fixture.native(*question, path), "{path} before {command}");
            run(&fixture, command);
            let cached = fixture.cached(*question, path);
            let after = fixture.native(*question, path);
            assert_ne!(before, after, "{command} should change {path}");
            assert!(cached.is_none_or(|cached| cached == after), "{path} is stale after {command}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn every_change_withdraws_a_snapshot() {
    on_each_file_system(|base| {
        for (index, command) in changes_of_a_file().enumerate() {
            let mut fixture = populated(base, &index.to_string());
            fixture.wait_until_cached(Open, "missing");
            assert!(fixture.open("dir/file"));
            assert_eq!(fixture.read().unwrap(), b"content");
            run(&fixture, command);
            assert_eq!(fixture.read(), None, "{command}");
        }
    });
}

/// A read causes the same event as setting the access time.
#[test]
#[ignore = "needs root"]
fn a_read_withdraws_neither_a_snapshot_nor_a_held_file() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "read");
        let readers = ["dir/file", "other"].map(|path| File::open(fixture.dir.join(path)).unwrap());
        fixture.wait_until_cached(Content, "other");
        assert!(fixture.open("dir/file"));
        readers.iter().for_each(|reader| reader.read_exact_at(&mut [0], 0).unwrap());
        assert_eq!(fixture.read().unwrap(), b"content");
        assert_eq!(fixture.cached(Stat, "other"), Some(fixture.native(Stat, "other")));
    });
}

#[test]
#[ignore = "needs root"]
fn a_file_that_is_mapped_for_writing_is_not_promised() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "mapped");
        fixture.wait_until_cached(Stat, "other");
        assert!(fixture.open("other"));
        let script = "import ctypes, os, sys\n\
            fd = os.open('other', os.O_RDWR)\n\
            assert ctypes.CDLL(None).mmap(None, 4096, 3, 1, fd, 0) != -1\n\
            os.close(fd)\n\
            print(flush=True)\n\
            sys.stdin.read()";
        let mut command = Command::new("python3");
        command.args(["-c", script]).current_dir(&fixture.dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut writer = command.spawn().unwrap();
        assert_eq!(BufReader::new(writer.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "");
        assert_eq!((fixture.cached(Stat, "other"), fixture.read()), (None, None));
        assert!(!fixture.open("other"));
        drop(writer.stdin.take());
        assert!(writer.wait().unwrap().success());
        assert!(fixture.open("other"));
    });
}

#[test]
#[ignore = "needs root"]
fn only_what_the_user_may_read_is_promised() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "secrets");
        run(
            &fixture,
            "mkdir -m 711 unlisted; mkdir -m 744 closed; mkdir -m 1777 shared; ln -s . shared/link",
        );
        fixture.write("secret", b"");
        run(&fixture, "chmod 600 secret");
        for round in 0..4 {
            for path in
                ["unlisted/missing", "closed/missing", "closed/.", "shared/link/missing", "secret", "/proc/0"]
            {
                assert_eq!(fixture.cached(Stat, path), None, "{path}");
            }
            // Lookups are served in order.
            run(&fixture, &format!("mkdir marker{round}"));
            fixture.wait_until_cached(Stat, &format!("marker{round}"));
        }
        let limited_root = ["setpriv", "--bounding-set=-dac_override", "--inh-caps=-all", "cat"];
        Fixture::of_command(base.join("root"), 0, &limited_root).wait_until_refused();
    });
}

#[test]
#[ignore = "needs root"]
fn lost_events_withdraw_everything() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "overflow");
        let mut files = ["dir/a", "dir/b"].map(|path| File::create(fixture.dir.join(path)).unwrap());
        fixture.wait_until_cached(Stat, "dir");
        fixture.wait_until_cached(EXISTS, "new");
        let limit: usize =
            fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap().trim().parse().unwrap();
        (0..=limit).for_each(|index| files[index % 2].write_all(b"x").unwrap());
        fixture.write("new", b"");
        assert_eq!(fixture.cached(EXISTS, "new"), None);
        assert_eq!(fixture.wait_until_cached(EXISTS, "new").0, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_large_directory_is_promised_name_by_name() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "large");
        let name = |index| format!("dir/{index:0200}");
        (0..2000).for_each(|index| {
            fs::hard_link(fixture.dir.join("other"), fixture.dir.join(name(index))).unwrap()
        });
        for path in [name(7), name(2000)] {
            assert_eq!(fixture.wait_until_cached(EXISTS, &path), fixture.native(EXISTS, &path));
        }
        assert_eq!(fixture.cached(EXISTS, &name(2001)), None);
        fixture.write(&name(2000), b"");
        assert_eq!(fixture.wait_until_cached(EXISTS, &name(2000)).0, 0);
    });
}
