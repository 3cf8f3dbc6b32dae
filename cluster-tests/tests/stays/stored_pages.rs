//! A guest keeps the pages of libraries and data files, and never shows their old content to a later program.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, Program, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, restart_agents, wait_for};

use crate::stays::file_streams::has_snapshots_and_grants;

pub(crate) fn a_library_is_fetched_once_until_it_changes(backend: Backend) {
    // The nodes' own files are on tmpfs, whose libraries are never stored.
    let dir = tempfile::tempdir_in(programs_dir().unwrap()).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let [rewritten, replaced, successor] =
        ["rewritten", "replaced", "successor"].map(|name| dir.path().join(name));
    for (path, fill) in [(&rewritten, b'a'), (&replaced, b'b'), (&successor, b'd')] {
        fs::write(path, library(fill)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
    }
    let lab = cluster(backend, 2);
    let paths = [rewritten.to_str().unwrap(), replaced.to_str().unwrap()];
    let run = || run_away(&lab, &Program::new("python3").args(&["-c", MAPPER]).args(&paths));
    wait_until_storable(&successor);
    let ((first, cold_bytes), (second, warm_bytes)) = (run(), run());
    assert_eq!([first, second], ["a b", "a b"]);
    assert!(
        cold_bytes > 2 * LIBRARY_BYTES && warm_bytes < cold_bytes / 4,
        "{cold_bytes}, then {warm_bytes} bytes"
    );

    fs::rename(&successor, &replaced).unwrap();
    fs::File::options().write(true).open(&rewritten).unwrap().write_all_at(&library(b'c'), 0).unwrap();
    assert_eq!(run().0, "c d");
    wait_until_storable(&rewritten);
    assert_eq!(run().0, "c d");
}

pub(crate) fn a_data_file_is_sent_once_until_it_changes(backend: Backend) {
    let file = tempfile::NamedTempFile::new_in(programs_dir().unwrap()).unwrap();
    file.as_file().set_permissions(Permissions::from_mode(0o644)).unwrap();
    let path = file.into_temp_path();
    let rewrite = |offset: u64, data: &[u8]| {
        fs::File::options().write(true).open(&path).unwrap().write_all_at(data, offset).unwrap();
    };
    rewrite(0, &(0..DATA_BYTES).map(|offset| (offset % 251).try_into().unwrap()).collect::<Vec<u8>>());
    let lab = cluster(backend, 2);
    // Check mode would forward every read.
    restart_agents(&lab, 1..=2, &[], &[("HOMING_FILE_CACHE", "on")]);
    // After one evicted page, home sends nothing ahead for 4 MiB, and the guest would not store that part.
    let locker = lab
        .node(1)
        .exec(&Program::new("python3").args(&["-c", LOCKER, path.to_str().unwrap()]).user(User::Root))
        .unwrap();
    locker.wait_for_output(WAIT_TIMEOUT, |output| output == b"locked\n").unwrap();
    let reader = Program::new("python3").args(&["-c", READER, path.to_str().unwrap()]).user(User::Worker);
    let received_for_native_result = || {
        let (digest, bytes) = run_away(&lab, &reader);
        assert!(
            lab.node(1)
                .run(&["md5sum", path.to_str().unwrap()])
                .unwrap()
                .text()
                .starts_with(&format!("{digest} "))
        );
        bytes
    };
    wait_until_storable(&path);
    let (cold_bytes, warm_bytes) = (received_for_native_result(), received_for_native_result());
    assert!(cold_bytes > DATA_BYTES, "{cold_bytes} bytes");
    assert!(warm_bytes < DATA_BYTES / 4 || !has_snapshots_and_grants(), "{warm_bytes} bytes");

    rewrite(DATA_BYTES as u64 / 2, b"changed");
    received_for_native_result();
    wait_until_storable(&path);
    assert!(received_for_native_result() > DATA_BYTES);
}

fn library(fill: u8) -> Vec<u8> {
    let mut content = b"\x7fELF".to_vec();
    content.resize(LIBRARY_BYTES, fill);
    content
}

/// Home names the content of a file only when it has not changed for two seconds.
fn wait_until_storable(path: &Path) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    wait_for("the library to age", || modified.elapsed().is_ok_and(|age| age > Duration::from_millis(2100)));
}

/// Runs a program at `n2`. Returns its last line, and how much that node received meanwhile.
fn run_away(lab: &Lab, program: &Program) -> (String, usize) {
    let mut running = lab.node(1).exec(program).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(lab, running.pid(), "n2");
    let before = lab.node(2).network_bytes().0;
    writeln!(stdin).unwrap();
    let text = running.finish(WAIT_TIMEOUT).unwrap().text();
    (text.lines().last().unwrap().to_owned(), lab.node(2).network_bytes().0 - before)
}

const LIBRARY_BYTES: usize = 2 << 20;

/// A size that ends within a page.
const DATA_BYTES: usize = 20_000_001;

/// A script whose first read ends within a page too. It first starts the file cache: the reads of an older descriptor are
/// forwarded for as long as home searches for its sharers, which depends on the machine's load.
const READER: &str = r#"
import hashlib, os, sys
print("ready", flush=True)
sys.stdin.readline()
for _ in range(500):
    os.stat(sys.argv[1])
fd = os.open(sys.argv[1], os.O_RDONLY)
digest = hashlib.md5(os.read(fd, 5001))
while block := os.read(fd, 30_000):
    digest.update(block)
print(digest.hexdigest())
"#;

/// A script that keeps a file in the page cache.
const LOCKER: &str = r#"
import ctypes, mmap, os, signal, sys
mapped = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, mmap.MAP_SHARED, mmap.PROT_READ)
MCL_CURRENT = 1
assert ctypes.CDLL(None).mlockall(MCL_CURRENT) == 0
print("locked", flush=True)
signal.pause()
"#;

/// A script that prints the distinct bytes of each file.
const MAPPER: &str = r#"
import mmap, os, sys
print("ready", flush=True)
sys.stdin.readline()
maps = [mmap.mmap(os.open(path, os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) for path in sys.argv[1:]]
print(*(bytes(sorted(set(mapped[4:]))).decode() for mapped in maps))
"#;
