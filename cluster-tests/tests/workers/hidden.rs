//! A process that has dropped root's privileges stays at home, whatever its user does to make it look like their own.

use std::io::Write;

use cluster_tests::lab::{Backend, Lab, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, try_to_migrate};

use crate::workers::observe::{lineage, wait_until_some};
use crate::workers::programs;
use crate::workers::shell::Shell;

pub(crate) fn a_forged_mark_does_not_let_a_hidden_process_leave() {
    let lab = lab();
    let shell = Shell::new(&lab, "mark");
    let _run = shell.start("homing run -- idle run");
    let mark = shell.run(&format!("prlimit --pid {} --locks --noheadings -o SOFT", shell.pid("run")));
    let mut server = start_server(&shell, "apart");
    shell.run(&format!("prlimit --pid {} --locks={}:", server.pid(), mark.trim()));
    writeln!(server.stdin().unwrap()).unwrap();
    let child = shell.pid("child");
    wait_until_some(&lab, "the agent to find the mark", || lineage(&lab, child));
    assert_stays(&lab, child);
}

pub(crate) fn a_hidden_process_does_not_leave_with_its_sharer() {
    let lab = lab();
    let shell = Shell::new(&lab, "sharer");
    let mut server = start_server(&shell, "sharing");
    writeln!(server.stdin().unwrap()).unwrap();
    assert_stays(&lab, shell.pid("child"));
}

fn lab() -> Lab {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    lab.start_untrusted_cluster(&[]).unwrap();
    programs::install(lab.node(1));
    lab
}

fn start_server(shell: &Shell<'_>, mode: &str) -> RunningProgram {
    shell.write("server.py", SERVER);
    let server = shell.start_as(User::Root, &format!("python3 server.py {} {mode}", User::Worker.id()));
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
    server
}

#[track_caller]
fn assert_stays(lab: &Lab, pid: u32) {
    let refusal = try_to_migrate(lab, pid, "n2").unwrap_err();
    assert!(refusal.contains("hides its memory"), "{refusal}");
}

/// Becomes the user without an `exec`, as sshd does, and forks on request. A child that shares its memory is dumpable.
const SERVER: &str = r"
import ctypes, mmap, os, pathlib, signal, sys
user, is_sharing = int(sys.argv[1]), sys.argv[2] == 'sharing'
os.setgroups([]); os.setgid(user); os.setuid(user)
if is_sharing: memory = mmap.mmap(-1, 1 << 20)
print('up', flush=True)
input()
if os.fork() == 0:
    if is_sharing: ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)
    pathlib.Path('child.pid').write_text(f'{os.getpid()}\n')
signal.pause()
";
