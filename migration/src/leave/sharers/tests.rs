use std::process::{Child, Command, Stdio};

use machine::pid::LocalPid;

use super::*;
use crate::leave::clone_vm;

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
    assert_eq!(
        (
            clone_vm::find_vm_sharer(LocalPid::new(child.id())).unwrap(),
            clone_vm::find_child_vm_sharer(LocalPid::new(child.id()))
        ),
        (None, None)
    );
    stop(child);
}

#[test]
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
fn a_clone_vm_child_is_found() {
    // The child runs `getchar` on its own stack.
    let child = python(
        "import ctypes, os
libc, stack = ctypes.CDLL(None), ctypes.create_string_buffer(1 << 16)
libc.clone(libc.getchar, ctypes.byref(stack, 1 << 15), 0x100 | 17, None)
print(end='x', flush=True); os.wait()",
    );
    let found = clone_vm::find_child_vm_sharer(LocalPid::new(child.id()));
    assert!(found.is_some() && found == clone_vm::find_vm_sharer(LocalPid::new(child.id())).unwrap());
    stop(child);
}

#[test]
fn an_ordinary_process_is_alone() {
    let child = python("import os; print(end='x', flush=True); os.read(0, 1)");
    let sharers = MemorySharers::for_process(LocalPid::new(child.id())).unwrap();
    assert_eq!((sharers.pids.len(), sharers.shares_memory(), sharers.obstacles().len()), (1, false, 0));
    stop(child);
}
