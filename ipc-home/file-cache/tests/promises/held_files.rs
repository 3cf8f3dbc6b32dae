//! The guest opens the files that home holds, and home can create such a descriptor whatever has happened since.

use std::fs::{self, File};
use std::io;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::fs::{OFlags, fcntl_getfl};

use crate::changes::{changes_of_a_file, populated, run};
use crate::fixture::Question::{Content, Open, Stat};
use crate::fixture::{Fixture, on_each_file_system, read_content, wait_for};

/// Opens a file at the guest, and returns its descriptor.
fn open(fixture: &mut Fixture, path: &str, flags: i32) -> u64 {
    fixture.wait_until_cached(Content, path);
    fixture.answer(libc::SYS_open, [0, flags.cast_unsigned().into(), 0], path).unwrap().0.try_into().unwrap()
}

/// Returns the paths of this process's descriptors, which include the held files.
fn open_paths() -> impl Iterator<Item = PathBuf> {
    fs::read_dir("/proc/self/fd").unwrap().flatten().flat_map(|entry| fs::read_link(entry.path()))
}

fn at_home(fixture: &mut Fixture, fd: u64) -> File {
    fixture.round_trip();
    fixture.at_home.remove(&fd.try_into().unwrap()).unwrap()
}

#[test]
#[ignore = "needs root"]
fn every_change_withdraws_a_descriptor_which_home_creates_for_the_same_file() {
    on_each_file_system(|base| {
        for (index, command) in
            changes_of_a_file().chain(["chmod 0 dir/file dir", "rm -r dir ../hard-link"]).enumerate()
        {
            let mut fixture = populated(base, &index.to_string());
            let inode = fs::metadata(fixture.dir.join("dir/file")).unwrap().ino();
            let fd = open(&mut fixture, "dir/file", 0);
            assert_eq!(fixture.answer(libc::SYS_read, [fd, 4096, 1], "").unwrap().1, b"c");
            run(&fixture, command);
            let mut file = at_home(&mut fixture, fd);
            assert_eq!(fixture.serve(libc::SYS_fstat, [fd, 0, 0], ""), None, "{command}");
            assert_eq!(
                (file.metadata().unwrap().ino(), io::Seek::stream_position(&mut file).unwrap()),
                (inode, 1)
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn readers_withdraw_nothing() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "readers");
        let before = ["dir", "dir/file"].map(|path| fixture.wait_until_cached(Content, path));
        run(&fixture, "ls dir >/dev/null; cat dir/file >/dev/null");
        assert_eq!(["dir", "dir/file"].map(|path| fixture.cached(Content, path)), before.map(Some));
    });
}

#[test]
#[ignore = "needs root"]
fn a_descriptor_has_the_kernels_flags_and_offset() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "flags");
        let flags =
            libc::O_DIRECTORY | libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;
        let fd = open(&mut fixture, "dir", flags);
        let (answered, _) = fixture.answer(libc::SYS_fcntl, [fd, libc::F_GETFL as u64, 0], "").unwrap();
        assert!(fixture.answer(libc::SYS_getdents64, [fd, 4096, 4096], "").unwrap().0 > 0);
        let flags = OFlags::from_bits_retain(flags.cast_unsigned());
        let native = rustix::fs::open(fixture.dir.join("dir"), flags, rustix::fs::Mode::empty()).unwrap();
        let mut created = at_home(&mut fixture, fd);
        assert_eq!(
            [fcntl_getfl(&native), fcntl_getfl(&created)].map(|flags| i64::from(flags.unwrap().bits())),
            [answered; 2]
        );
        assert_eq!(read_content(&mut created), b"");
    });
}

#[test]
#[ignore = "needs root"]
fn a_withdrawn_file_is_closed() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "closed");
        let held_files =
            |fixture: &Fixture| open_paths().filter(|link| link.starts_with(fixture.dir.join("dir"))).count();
        ["dir", "dir/file"].into_iter().for_each(|path| drop(fixture.wait_until_cached(Content, path)));
        assert!(held_files(&fixture) >= 2);
        run(&fixture, "rm -r dir");
        wait_for("the release", || {
            fixture.round_trip();
            (held_files(&fixture) == 0).then_some(())
        });
    });
}

#[test]
#[ignore = "needs root"]
fn a_file_whose_access_time_is_due_has_attributes_until_it_is_read() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "due");
        run(&fixture, "touch -a -d 2001-01-01 other");
        let mut reader = File::open(fixture.dir.join("other")).unwrap();
        let before = fixture.wait_until_cached(Stat, "other");
        assert_eq!((fixture.cached(Content, "other"), fixture.native(Stat, "other")), (None, before.clone()));
        read_content(&mut reader);
        let after = fixture.native(Stat, "other");
        assert!(after != before && fixture.cached(Stat, "other").is_none_or(|cached| cached == after));
    });
}

#[test]
#[ignore = "needs root"]
fn the_files_of_a_scanned_directory_are_promised_unasked_if_the_user_may_read_them() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "scan");
        (0..20).for_each(|index| fixture.write(&format!("dir/{index:02}"), b"scanned"));
        run(&fixture, "chmod 600 dir/10");
        fixture.wait_until_cached(Open, "dir/missing");
        (0..4).for_each(|index| assert_eq!(fixture.cached(Content, &format!("dir/{index:02}")), None));
        // The files are promised in the order of their names.
        wait_for("the last file", || {
            fixture.round_trip();
            open_paths().find(|link| *link == fixture.dir.join("dir/file"))
        });
        fixture.wait_until_cached(Content, "dir/00");
        assert_eq!(fixture.cached(Content, "dir/19"), Some((0, b"scanned".to_vec())));
        assert_eq!(fixture.cached(Content, "dir/10"), None);
    });
}

#[test]
#[ignore = "needs root"]
fn the_files_that_an_earlier_family_has_used_are_promised_unasked_as_they_are_now() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "lists");
        let paths = ["dir/first", "dir/secret", "dir/gone", "dir/changed"];
        for path in paths {
            fixture.write(path, b"old");
        }
        // Two misses cannot make home promise the whole directory.
        for pair in paths.chunks(2) {
            let mut family = Fixture::new(fixture.dir.clone());
            pair.iter().for_each(|path| drop(family.wait_until_cached(Content, path)));
        }
        wait_for("the files to be closed", || {
            (!open_paths().any(|link| link.starts_with(fixture.dir.join("dir")))).then_some(())
        });
        run(&fixture, "chmod 600 dir/secret; rm dir/gone");
        fixture.write("dir/changed", b"new");
        fixture.wait_until_cached(Content, "dir/first");
        wait_for("the last file of the list", || {
            open_paths().find(|link| *link == fixture.dir.join("dir/changed"))
        });
        // The lookup thread has finished that file when it has served another lookup.
        fixture.wait_until_cached(Content, "other");
        assert_eq!(fixture.cached(Content, "dir/changed"), Some((0, b"new".to_vec())));
        assert_eq!(fixture.cached(Content, "dir/gone"), Some((-i64::from(libc::ENOENT), Vec::new())));
        assert_eq!(["dir/secret", "dir/file"].map(|path| fixture.cached(Content, path)), [None, None]);
    });
}

#[test]
#[ignore = "needs root"]
fn remembered_files_leave_room_for_those_that_the_family_asks_for() {
    on_each_file_system(|base| {
        let mut fixture = populated(base, "room");
        let paths: Vec<String> = (0..160).map(|index| format!("dir/{index:02}")).collect();
        paths.iter().for_each(|path| fixture.write(path, &vec![1; 128 << 10]));
        // Home records a file at its first miss, and eight misses cannot make it promise so large a directory.
        for some in paths.chunks(8) {
            let mut family = Fixture::new(fixture.dir.clone());
            some.iter().for_each(|path| drop(family.wait_until_cached(Content, path)));
        }
        let dir = fixture.dir.join("dir");
        let held_files = || open_paths().filter(|link| link.parent() == Some(&dir)).count();
        wait_for("the files to be closed", || (held_files() == 0).then_some(()));
        // Home may end a session at any time, and only a call starts the next.
        wait_for("16 MiB of files", || fixture.cached(Content, "dir/00").filter(|_| held_files() >= 128));
        fixture.wait_until_cached(Content, "other");
        assert_eq!(fixture.cached(Content, "dir/159"), None);
        fixture.wait_until_cached(Content, "dir/159");
    });
}

/// Stores each number from its input through a new mapping, announces that, and closes the file after a varying time.
const MAPPING_WRITER: &str = "import mmap, os, sys, time
for line in sys.stdin:
    with open('counter', 'r+b') as file, mmap.mmap(file.fileno(), 8) as memory:
        memory[:] = int(line).to_bytes(8, 'little')
        os.write(1, b'\\n')
        end = time.perf_counter() + int(line) * 7 % 100 * 1e-6
        while time.perf_counter() < end:
            pass
    os.write(1, b'closed\\n')";

#[test]
#[ignore = "needs root"]
fn a_store_through_a_mapping_is_never_missed() {
    let rounds: u64 = test_tier::by_tier(500, 2000, 200_000);
    on_each_file_system(|base| {
        let mut fixture = Fixture::new(base.join("mapped"));
        fixture.write("counter", &0u64.to_le_bytes());
        let mut command = Command::new("python3");
        command
            .args(["-c", MAPPING_WRITER])
            .current_dir(&fixture.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut writer = command.spawn().unwrap();
        let mut announcements = BufReader::new(writer.stdout.take().unwrap()).lines();
        for value in 1..=rounds {
            assert_eq!(fixture.wait_until_cached(Content, "counter").1, (value - 1).to_le_bytes());
            writeln!(writer.stdin.as_ref().unwrap(), "{value}").unwrap();
            announcements.next().unwrap().unwrap();
            let cached = fixture.cached(Content, "counter");
            assert!(
                cached.is_none_or(|(_, content)| content == value.to_le_bytes()),
                "a value before {value}"
            );
            // A lookup that finds a writer makes the file opaque for the rest of the session.
            assert_eq!(announcements.next().unwrap().unwrap(), "closed");
        }
        drop(writer.stdin.take());
        assert!(writer.wait().unwrap().success());
    });
}
