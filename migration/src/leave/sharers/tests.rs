use std::os::fd::AsRawFd;
use std::process::{Child, Command, Stdio};

use machine::pid::LocalPid;

use super::*;
use crate::leave::clone_vm;
use crate::pinned::PinnedFile;

/// Starts a Python script and waits until it reports that it is ready.
fn python(script: &str) -> Child {
    let mut command = Command::new("python3");
    let mut child =
        command.args(["-c", script]).stdout(Stdio::piped()).stdin(Stdio::piped()).spawn().unwrap();
    let mut ready = [0];
    std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready).unwrap();
    child
}

fn stop(mut child: Child) {
    // Closing stdin also ends the script's children, which read from the same pipe.
    drop(child.stdin.take());
    child.wait().unwrap();
}

#[test]
#[ignore = "needs python3"]
fn processes_that_share_memory_form_one_group() {
    let child = python(
        "import mmap, os, sys
memory = mmap.mmap(-1, 1 << 16); memory[:] = b'x' * len(memory)
for _ in range(2): os.fork() or sys.exit(os.read(0, 1))
print(end='x', flush=True); os.read(0, 1)",
    );
    let mut sharers = MemorySharers::for_process(LocalPid::new(child.id())).unwrap();
    assert_eq!(
        (sharers.pids[0], sharers.pids.len(), sharers.obstacles().len()),
        (LocalPid::new(child.id()), 3, 0)
    );
    assert_eq!((sharers.shared_bytes(), sharers.add_new_members().unwrap()), (1 << 16, false));
    let pid = LocalPid::new(child.id());
    assert_eq!(
        (
            clone_vm::find_vm_sharer(pid, all_pids().unwrap()),
            clone_vm::find_vm_sharer(pid, procfs::children(pid))
        ),
        (None, None)
    );
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn shared_memory_and_children_created_later_are_found() {
    let mut child = python(
        "import mmap, os, sys
print(end='x', flush=True); os.read(0, 1)
memory = mmap.mmap(-1, 1 << 16)
os.fork() or sys.exit(os.read(0, 1))
print(end='x', flush=True); os.read(0, 1)",
    );
    let mut sharers = MemorySharers::for_process(LocalPid::new(child.id())).unwrap();
    assert!(!sharers.shares_memory());
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), b"x").unwrap();
    std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    assert_eq!((sharers.add_new_members().unwrap(), sharers.pids.len()), (true, 2));
    assert!(!sharers.add_new_members().unwrap());
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn an_outsider_with_the_memfd_open_is_an_obstacle() {
    let child = python(
        "import mmap, os, sys
file = os.memfd_create('pool'); os.truncate(file, 1 << 16)
os.fork() or sys.exit(os.read(0, 1))
memory = mmap.mmap(file, 1 << 16)
print(end='x', flush=True); os.read(0, 1)",
    );
    let sharers = MemorySharers::for_process(LocalPid::new(child.id())).unwrap();
    assert_eq!(sharers.pids, [LocalPid::new(child.id())]);
    let obstacles = sharers.obstacles();
    assert!(obstacles.iter().any(|it| it.contains("open as a file")), "{obstacles:?}");
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn a_process_that_leaves_alone_has_no_sharers_and_no_obstacles() {
    let child = python(
        "import mmap, os, sys
file = os.memfd_create('pool'); os.truncate(file, 3 << 12)
memory = mmap.mmap(file, 3 << 12)
os.fork() or sys.exit(os.read(0, 1))
print(end='x', flush=True); os.read(0, 1)",
    );
    let pid = LocalPid::new(child.id());
    let mut sharers = MemorySharers::alone(pid).unwrap();
    assert!(!sharers.add_new_members().unwrap() && !sharers.shares_memory() && sharers.plan().is_alone);
    assert_eq!((&sharers.pids[..], sharers.obstacles().len()), (&[pid][..], 0));
    let writable = writable_shared_memory(pid).unwrap();
    assert_eq!((writable.object_ids.len(), writable.pages), (1, 3));
    stop(child);
}

#[test]
#[ignore = "needs root and python3"]
fn a_file_ties_its_readers_together_only_while_it_has_a_writer() {
    let (writer, path) = tempfile::NamedTempFile::new_in("/dev/shm").unwrap().into_parts();
    writer.set_len(2 * PAGE).unwrap();
    let child = python(&format!(
        "import mmap, os, sys
memory = mmap.mmap(os.open('{}', os.O_RDONLY), 0, prot=mmap.PROT_READ)
os.fork() or sys.exit(os.read(0, 1))
print(end='x', flush=True); os.read(0, 1)",
        path.display()
    ));
    let pid = LocalPid::new(child.id());
    let observe = || {
        let sharers = MemorySharers::for_process(pid).unwrap();
        (sharers.pids.len(), sharers.plan().read_only_files.len(), writable_shared_memory(pid).unwrap().pages)
    };
    assert_eq!(observe(), (2, 0, 2));
    drop(writer);
    assert_eq!(observe(), (1, 1, 0));
    stop(child);
}

#[test]
fn a_file_that_root_has_only_pinned_is_not_in_use() {
    let file = tempfile::tempfile_in("/dev/shm").unwrap();
    let (pid, ids) =
        (LocalPid::own(), BTreeSet::from([shared::id_of_file(&file.metadata().unwrap()).unwrap()]));
    let _pinned = PinnedFile::from_descriptor(pid, file.as_raw_fd().unsigned_abs().into()).unwrap();
    assert!(uses_as_file(pid, &ids));
    drop(file);
    assert!(has_any_shm_open(pid, &ids));
    assert_eq!(uses_as_file(pid, &ids), !rustix::process::geteuid().is_root());
}

#[test]
#[ignore = "needs python3"]
fn a_process_that_maps_and_closes_a_file_during_a_search_is_found() {
    let (file, path) = tempfile::NamedTempFile::new_in("/dev/shm").unwrap().into_parts();
    file.set_len(PAGE).unwrap();
    let id = shared::id_of_file(&file.metadata().unwrap()).unwrap();
    drop(file);
    let start = |rest: &str| python(&format!("path = '{}'{OPEN_AFTER_MANY_FILES}{rest}", path.display()));
    let racing = || start("print(end='x', flush=True); wait_for_search(); map_and_close(); os.read(0, 1)");

    let outsider = racing();
    assert!(is_used_by_others(id, &[]));
    stop(outsider);

    let (member, outsider) = (start("map_and_close(); print(end='x', flush=True); os.read(0, 1)"), racing());
    let sharers = MemorySharers::for_process(LocalPid::new(member.id())).unwrap();
    assert!(sharers.pids.len() == 2 || !sharers.obstacles().is_empty());
    [member, outsider].into_iter().for_each(stop);
}

/// Opens `path` after so many other files that a search takes a while to reach its descriptor. `wait_for_search`
/// returns when another process has read this one's mappings, or when stdin is closed.
const OPEN_AFTER_MANY_FILES: &str = "
import ctypes, os, select
libc, maps = ctypes.CDLL(None), open('/proc/self/maps')
events = libc.inotify_init(); libc.inotify_add_watch(events, b'/proc/self/maps', 0x10)
for _ in range(900): os.dup(0)
file = os.open(path, os.O_RDWR)
def wait_for_search(): select.select([events, 0], [], [])
def map_and_close(): libc.mmap(None, ctypes.c_long(4096), 3, 1, file, ctypes.c_long(0)); os.close(file)
";

#[test]
#[ignore = "needs python3"]
fn a_process_whose_main_thread_has_exited_still_uses_its_memory() {
    let child = python(
        "import ctypes, mmap, os, threading, time
memory = mmap.mmap(-1, 4096)
file = os.memfd_create('pool')
def outlive_main_thread():
    while 'zombie' not in open('/proc/self/status').read(): time.sleep(0.01)
    os.write(1, b'x'); os.read(0, 1); os._exit(0)
if os.fork() == 0:
    threading.Thread(target=outlive_main_thread).start(); ctypes.CDLL(None).syscall(60, 0)
os.read(0, 1)",
    );
    let pid = LocalPid::new(child.id());
    assert_eq!(MemorySharers::for_process(pid).unwrap().pids.len(), 2);
    assert!(is_used_by_others(open_memory_ids(pid).last().unwrap(), &[pid]));
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn an_inspection_does_not_wait_for_a_write_lease() {
    let (file, path) = tempfile::NamedTempFile::new_in("/dev/shm").unwrap().into_parts();
    file.set_len(PAGE).unwrap();
    drop(file);
    let child = python(&format!(
        "import fcntl, mmap, os, signal
signal.signal(signal.SIGIO, signal.SIG_IGN)
file = os.open('{}', os.O_RDONLY)
memory = mmap.mmap(file, 0, prot=mmap.PROT_READ); fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
print(end='x', flush=True); os.read(0, 1)",
        path.display()
    ));
    // An `open` that waited until the kernel revokes the lease would find a read-only file.
    assert_eq!(writable_shared_memory(child.id()).unwrap().pages, 1);
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn all_pages_are_counted_but_not_all_objects_are_listed() {
    let child = python(
        "import mmap, os
memories = [mmap.mmap(-1, 4096) for _ in range(500)]
print(end='x', flush=True); os.read(0, 1)",
    );
    let writable = writable_shared_memory(child.id()).unwrap();
    assert_eq!((writable.object_ids.len(), writable.pages), (LISTED_OBJECTS_MAX, 500));
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn a_clone_vm_child_is_found() {
    // The child runs `getchar` on its own stack.
    let child = python(
        "import ctypes, os
libc, stack = ctypes.CDLL(None), ctypes.create_string_buffer(1 << 16)
libc.clone(libc.getchar, ctypes.byref(stack, 1 << 15), 0x100 | 17, None)
print(end='x', flush=True); os.wait()",
    );
    let pid = LocalPid::new(child.id());
    let found = clone_vm::find_vm_sharer(pid, procfs::children(pid));
    assert!(found.is_some() && found == clone_vm::find_vm_sharer(pid, all_pids().unwrap()));
    stop(child);
}

#[test]
#[ignore = "needs python3"]
fn an_ordinary_process_is_alone() {
    let child = python("import os; print(end='x', flush=True); os.read(0, 1)");
    let sharers = MemorySharers::for_process(LocalPid::new(child.id())).unwrap();
    assert_eq!((sharers.pids.len(), sharers.shares_memory(), sharers.obstacles().len()), (1, false, 0));
    stop(child);
}
