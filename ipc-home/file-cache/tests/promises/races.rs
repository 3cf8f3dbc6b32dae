//! A writer advances a counter in a file while home makes promises about it. No answer may be older than the value that
//! the writer had announced before the reader's last forwarded call.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use crate::fixture::{Fixture, Question, on_each_file_system, settle_access_time, wait_for};

fn race(base: &Path, write: impl Fn(&Path, u64) + Sync, read: impl Fn(&mut Fixture) -> Option<u64>) {
    let rounds = test_tier::by_tier(2000, 10_000, 200_000);
    let (mut fixture, announced) = (Fixture::new(base.join("race")), AtomicU64::new(0));
    let path = fixture.dir.join("counter");
    write(&path, 0);
    fixture.wait_until_cached(Question::Open, "missing");
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for value in 1..=rounds {
                write(&path, value);
                announced.store(value, Ordering::SeqCst);
                // The pauses vary around the time that a lookup takes.
                thread::sleep(Duration::from_micros(value * 7 % 300));
            }
        });
        while !writer.is_finished() {
            let known = announced.load(Ordering::SeqCst);
            assert!(read(&mut fixture).is_none_or(|value| value >= known), "a value before {known}");
        }
    });
    assert_eq!(wait_for("an answer", || read(&mut fixture)), rounds);
}

fn open_for_writing(path: &Path) -> File {
    File::options().write(true).create(true).truncate(false).open(path).unwrap()
}

#[test]
#[ignore = "needs root"]
fn the_target_of_a_replaced_link_is_never_stale() {
    let write = |path: &Path, value: u64| {
        symlink(value.to_string(), path.with_extension("new")).unwrap();
        fs::rename(path.with_extension("new"), path).unwrap();
    };
    let read = |fixture: &mut Fixture| {
        Some(String::from_utf8(fixture.cached(Question::ReadLink, "counter")?.1).unwrap().parse().unwrap())
    };
    on_each_file_system(|base| race(base, write, read));
}

#[test]
#[ignore = "needs root"]
fn the_size_of_a_file_is_never_stale() {
    let write = |path: &Path, value| {
        let new = path.with_extension("new");
        // A file that home has found open for writing is promised again only under a new name.
        let is_replaced = value % 4 == 0;
        open_for_writing(if is_replaced { &new } else { path }).set_len(value).unwrap();
        if is_replaced {
            settle_access_time(&new);
            fs::rename(new, path).unwrap();
        }
    };
    let read = |fixture: &mut Fixture| {
        Some(u64::from_le_bytes(
            *fixture.cached(Question::Stat, "counter")?.1[SIZE_OFFSET..].first_chunk().unwrap(),
        ))
    };
    on_each_file_system(|base| race(base, write, read));
}

#[test]
#[ignore = "needs root"]
fn the_content_of_a_file_is_never_stale() {
    let write = |path: &Path, value: u64| {
        open_for_writing(path).write_all_at(&value.to_le_bytes(), 0).unwrap();
        settle_access_time(path);
    };
    let read = |fixture: &mut Fixture| {
        let content = fixture.read().or_else(|| fixture.open("counter").then(|| fixture.read())?)?;
        Some(u64::from_le_bytes(content.try_into().unwrap()))
    };
    on_each_file_system(|base| race(base, write, read));
}

/// Offset of `st_size` in a `struct stat`.
const SIZE_OFFSET: usize = 48;
