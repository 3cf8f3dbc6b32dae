//! A guest keeps the pages of libraries, and never shows their old content to a later program.

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, Program, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};

pub(crate) fn a_library_is_fetched_once_until_it_changes(backend: Backend) {
    // The nodes' own files are on tmpfs, whose pages are never stored.
    let dir = tempfile::tempdir_in(programs_dir().unwrap()).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let [rewritten, replaced, successor] =
        ["rewritten", "replaced", "successor"].map(|name| dir.path().join(name));
    for (path, fill) in [(&rewritten, b'a'), (&replaced, b'b'), (&successor, b'd')] {
        fs::write(path, library(fill)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o644)).unwrap();
    }
    let lab = cluster(backend, 2);
    let run = || read_away(&lab, &[rewritten.to_str().unwrap(), replaced.to_str().unwrap()]);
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

/// Maps and reads the files at `n2`. Returns the distinct bytes of each, and how much that node received meanwhile.
fn read_away(lab: &Lab, paths: &[&str]) -> (String, usize) {
    let mut running = lab.node(1).exec(&Program::new("python3").args(&["-c", READER]).args(paths)).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(lab, running.pid(), "n2");
    let before = received_bytes(lab);
    writeln!(stdin).unwrap();
    let text = running.finish(WAIT_TIMEOUT).unwrap().text();
    (text.lines().last().unwrap().to_owned(), received_bytes(lab) - before)
}

fn received_bytes(lab: &Lab) -> usize {
    let table = fs::read_to_string(format!("/proc/{}/net/dev", lab.node(2).init_pid())).unwrap();
    let counters = table.lines().filter_map(|line| line.split_once(':')?.1.split_whitespace().next());
    counters.map(|received| received.parse::<usize>().unwrap()).sum()
}

const LIBRARY_BYTES: usize = 2 << 20;

const READER: &str = r#"
import mmap, os, sys
print("ready", flush=True)
sys.stdin.readline()
maps = [mmap.mmap(os.open(path, os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) for path in sys.argv[1:]]
print(*(bytes(sorted(set(mapped[4:]))).decode() for mapped in maps))
"#;
