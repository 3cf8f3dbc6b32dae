//! A program that is away cannot write a file at home that its user may only read, whatever its guest does.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use cluster_tests::lab::{Backend, Lab, Program};
use cluster_tests::support::{
    WAIT_TIMEOUT, cluster, home_return_reasons, migrate, no_process_is_away, try_to_migrate, wait_for,
};

/// `mprotect` fails as it does natively. As for any mapped file, the program comes home for it.
pub(crate) fn read_only_memory_cannot_be_made_writable(backend: Backend) {
    let lab = cluster(backend, 2);
    for mapped in ["home", "away"] {
        create_as_root(&lab);
        let output = run_mapper(&lab, (FILE, mapped, "mprotect"), |_| ());
        assert_eq!(content(&lab), ORIGINAL, "mapped {mapped}");
        assert!(output.ends_with("errno 13\noriginal"), "mapped {mapped}: {output}");
    }
    assert_eq!(home_return_reasons(&lab), ["mprotect of a shared file mapping"; 2]);
}

/// Root at the guest modifies the guest's copy. Home accepts the change neither when the family comes home nor when it
/// exits at the guest.
pub(crate) fn home_ignores_a_guests_changes_to_read_only_memory(backend: Backend) {
    let lab = cluster(backend, 2);
    for (mapped, returns) in [("home", true), ("home", false), ("away", true), ("away", false)] {
        create_as_root(&lab);
        let output = run_mapper(&lab, (FILE, mapped, "read"), |pid| {
            tamper_with_guest_copy(&lab, pid);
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
pub(crate) fn a_regular_file_under_dev_shm_is_not_treated_as_shared_memory(backend: Backend) {
    let lab = cluster(backend, 2);
    let path = "/dev/shm/mounted/data";
    let script = format!(
        "mkdir /dev/shm/mounted && mount -t ramfs none /dev/shm/mounted && printf original >{path} && chmod 644 {path}"
    );
    lab.node(1).run(&["sh", "-c", &script]).unwrap();
    for mapped in ["home", "away"] {
        run_mapper(&lab, (path, mapped, "read"), |_| ());
    }
    lab.node(1).run(&["chmod", "666", path]).unwrap();
    let mut writer = lab.node(1).exec(&Program::new("python3").args(&["-c", WRITER, path])).unwrap();
    writer.wait_for_output(WAIT_TIMEOUT, |output| output == b"mapped\n").unwrap();
    let refusal = try_to_migrate(&lab, writer.pid(), "n2").unwrap_err();
    assert!(refusal.contains("writable memory shared with a file"), "{refusal}");
    writeln!(writer.stdin().unwrap()).unwrap();
    assert_eq!(writer.finish(WAIT_TIMEOUT).unwrap().code, 0);
    lab.node(1).run(&["sh", "-c", "umount --lazy /dev/shm/mounted && rmdir /dev/shm/mounted"]).unwrap();
}

/// Runs [`MAPPER`] at `n2`, calls `on_mapped` with its PID once it has the mapping there, and returns its output.
fn run_mapper(lab: &Lab, (path, mapped, action): (&str, &str, &str), on_mapped: impl FnOnce(u32)) -> String {
    let program = Program::new("python3").args(&["-c", MAPPER, path, mapped, action]);
    let mut running = lab.node(1).exec(&program).unwrap();
    let mut stdin = running.stdin().unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"started\n").unwrap();
    migrate(lab, running.pid(), "n2");
    writeln!(stdin).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"mapped\n")).unwrap();
    on_mapped(running.pid());
    writeln!(stdin).unwrap();
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    wait_for("the body to exit", || no_process_is_away(lab));
    finished.text()
}

fn create_as_root(lab: &Lab) {
    let script = format!("rm -f {FILE} && printf {ORIGINAL} >{FILE} && chmod 644 {FILE}");
    lab.node(1).run(&["sh", "-c", &script]).unwrap();
}

fn content(lab: &Lab) -> String {
    lab.node(1).run(&["cat", FILE]).unwrap().text()
}

/// Overwrites the guest's copy of the page that the deputy `pid` has mapped from [`FILE`].
fn tamper_with_guest_copy(lab: &Lab, pid: u32) {
    let maps = String::from_utf8(lab.node(1).read_file(&format!("/proc/{pid}/maps")).unwrap()).unwrap();
    let (start, _) = maps.lines().find(|line| line.ends_with(FILE)).unwrap().split_once('-').unwrap();
    let body = lab.node(2).bodies().unwrap()[0];
    let memory = File::options().write(true).open(format!("/proc/{body}/mem")).unwrap();
    memory.write_all_at(b"tampered", u64::from_str_radix(start, 16).unwrap()).unwrap();
}

const FILE: &str = "/dev/shm/of-root";
const ORIGINAL: &str = "original";

/// A script that maps the file in its argument for writing.
const WRITER: &str = r#"
import mmap, os, sys
memory = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
print("mapped", flush=True)
sys.stdin.readline()
"#;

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
