//! A program that is away cannot write a file at home that its user may only read, whatever its guest does.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use cluster_tests::lab::{Ground, Lab, Program};
use cluster_tests::support::{PATIENCE, cluster, homecomings, migrate, nobody_is_away, wait_for};

/// `mprotect` fails away from home as it does natively.
pub(crate) fn mprotect(ground: Ground) {
    let lab = cluster(ground, 2);
    for mapped in ["home", "away"] {
        create_as_root(&lab);
        let output = play(&lab, (FILE, mapped, "mprotect"), |_| ());
        assert_eq!(content(&lab), ORIGINAL, "mapped {mapped}");
        assert!(output.ends_with("errno 13\noriginal"), "mapped {mapped}: {output}");
    }
    assert_eq!(homecomings(&lab), Vec::<String>::new());
}

/// Root at the guest modifies the guest's copy. Home accepts the change neither when the family comes home nor when it
/// exits at the guest.
pub(crate) fn changed_by_the_guest(ground: Ground) {
    let lab = cluster(ground, 2);
    for (mapped, returns) in [("home", true), ("home", false), ("away", true), ("away", false)] {
        create_as_root(&lab);
        let output = play(&lab, (FILE, mapped, "read"), |pid| {
            change_copy(&lab);
            if returns {
                migrate(&lab, pid, "home");
            }
        });
        assert_eq!(content(&lab), ORIGINAL, "mapped {mapped}, returns: {returns}");
        assert!(output.ends_with(if returns { "original" } else { "tampered" }), "{output}");
    }
}

/// Like btrfs and overlayfs, ramfs has device major 0 but is not tmpfs. Its files are regular files, even under
/// `/dev/shm`.
pub(crate) fn file_with_the_name_of_memory(ground: Ground) {
    let lab = cluster(ground, 2);
    let path = "/dev/shm/mounted/data";
    let script = format!(
        "mkdir /dev/shm/mounted && mount -t ramfs none /dev/shm/mounted && printf original >{path} && chmod 644 {path}"
    );
    lab.node(1).run(&["sh", "-c", &script]).unwrap();
    for mapped in ["home", "away"] {
        play(&lab, (path, mapped, "read"), |_| assert_eq!(copy(&lab), None, "mapped {mapped}"));
    }
    lab.node(1).run(&["sh", "-c", "umount --lazy /dev/shm/mounted && rmdir /dev/shm/mounted"]).unwrap();
}

/// Runs [`MAPPER`] at `n2`, calls `on_mapped` with its PID once it has the mapping there, and returns its output.
fn play(lab: &Lab, (path, mapped, action): (&str, &str, &str), visit: impl FnOnce(u32)) -> String {
    let program = Program::new("python3").args(&["-c", MAPPER, path, mapped, action]);
    let mut running = lab.node(1).exec(&program).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(PATIENCE, |output| output == b"started\n").unwrap();
    migrate(lab, running.pid(), "n2");
    writeln!(stdin).unwrap();
    running.wait_for_output(PATIENCE, |output| output.ends_with(b"mapped\n")).unwrap();
    visit(running.pid());
    writeln!(stdin).unwrap();
    let finished = running.finish(PATIENCE).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.errors));
    wait_for("the body to exit", || nobody_is_away(lab));
    finished.text()
}

fn create_as_root(lab: &Lab) {
    let script = format!("rm -f {FILE} && printf {ORIGINAL} >{FILE} && chmod 644 {FILE}");
    lab.node(1).run(&["sh", "-c", &script]).unwrap();
}

fn content(lab: &Lab) -> String {
    lab.node(1).run(&["cat", FILE]).unwrap().text()
}

/// Returns the path and offset of the guest's copy of the body's shared memory.
fn copy(lab: &Lab) -> Option<(String, u64)> {
    let body = lab.node(2).bodies().unwrap()[0];
    let maps = fs::read_to_string(format!("/proc/{body}/maps")).unwrap();
    let words: Vec<&str> = maps.lines().find(|line| line.contains("homing-shared"))?.split(' ').collect();
    Some((format!("/proc/{body}/map_files/{}", words[0]), u64::from_str_radix(words[2], 16).unwrap()))
}

fn change_copy(lab: &Lab) {
    let (path, offset) = copy(lab).unwrap();
    File::options().write(true).open(path).unwrap().write_all_at(b"tampered", offset).unwrap();
}

const FILE: &str = "/dev/shm/of-root";
const ORIGINAL: &str = "original";

/// A script that maps a file. Arguments: the file, where to map it (`home` or `away`), and whether to try `mprotect`.
const MAPPER: &str = r#"
import ctypes, mmap, os, sys
path, mapped, action = sys.argv[1:]
libc = ctypes.CDLL(None, use_errno=True)
libc.mmap.restype = ctypes.c_void_p
def map_it():
    file = os.open(path, os.O_RDONLY)
    start = ctypes.c_void_p(libc.mmap(None, 4096, mmap.PROT_READ, mmap.MAP_SHARED, file, 0))
    os.close(file)
    return start
start = map_it() if mapped == "home" else None
print("started", flush=True)
sys.stdin.readline()
start = start or map_it()
assert ctypes.string_at(start, 8) == b"original"
print("mapped", flush=True)
sys.stdin.readline()
if action == "mprotect":
    if libc.mprotect(start, 4096, mmap.PROT_READ | mmap.PROT_WRITE) == 0:
        ctypes.memmove(start, b"tampered", 8)
    print("errno", ctypes.get_errno())
print(ctypes.string_at(start, 8).decode())
"#;
