//! A seccomp filter makes homing's processes see a kernel that lacks one feature.

use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, try_to_migrate, wait_for};

use crate::workers::programs;
use crate::workers::shell::{Shell, succeeded};

/// A feature's name, and the arguments of [`WITHOUT`] that remove it.
type Feature = (&'static str, [i64; 4]);

const FEATURES: [Feature; 2] = [
    ("MADV_DONTNEED_LOCKED", [libc::SYS_madvise, 2, libc::MADV_DONTNEED_LOCKED as i64, libc::EINVAL as i64]),
    (
        "PTRACE_GET_RSEQ_CONFIGURATION",
        [libc::SYS_ptrace, 0, libc::PTRACE_GET_RSEQ_CONFIGURATION as i64, libc::EIO as i64],
    ),
];

pub(crate) fn a_node_with_an_old_kernel_sends_nothing_away() {
    for feature in FEATURES {
        let lab = Lab::new(Backend::Namespaces, 2).unwrap();
        let (home, guest) = (lab.node(1), lab.node(2));
        let join = set_up(home, feature, "init --servers 1");
        let _agent = start_without(home, feature, "agent --no-balance");
        wait_for("the agent to respond", || home.homing(&["nodes"]).unwrap().code == 0);
        set_up(guest, feature, join.strip_prefix("homing ").unwrap());
        guest.start_agent().unwrap();
        lab.wait_for_members().unwrap();

        programs::install(home);
        let shell = Shell::new(&lab, feature.0);
        let running = shell.start("homing run -- idle program");
        let refusal = try_to_migrate(&lab, shell.pid("program"), "n2").unwrap_err();
        assert!(refusal.contains(feature.0), "{refusal}");
        shell.finish(running);
    }
}

/// Runs `init` or `join`, which must warn of the missing feature, and returns its output.
fn set_up(node: &LabNode, feature: Feature, verb: &str) -> String {
    let arguments = format!("{verb} --name {} --listen {}", node.name(), node.address());
    let finished = start_without(node, feature, &arguments).finish(WAIT_TIMEOUT).unwrap();
    let warnings = String::from_utf8_lossy(&finished.stderr);
    assert!(
        warnings.contains("programs cannot leave this machine") && warnings.contains(feature.0),
        "{warnings}"
    );
    succeeded(&finished)
}

fn start_without(node: &LabNode, (_, call): Feature, arguments: &str) -> RunningProgram {
    let filter =
        Program::new("/usr/bin/python3").args(&["-c", WITHOUT]).args(&call.map(|number| number.to_string()));
    let homing = filter.args(&[node.homing_path().unwrap().to_string_lossy()]);
    node.exec(&homing.args(&Vec::from_iter(arguments.split(' '))).user(User::Root)).unwrap()
}

/// `CALL INDEX VALUE ERRNO COMMAND...` executes a command in which the call fails if that argument has that value.
const WITHOUT: &str = r#"
import ctypes, os, struct, sys
call, index, value, errno = map(int, sys.argv[1:5])
LOAD, IF_EQUAL, RETURN, FAIL, ALLOW, PR_SET_SECCOMP, MODE_FILTER = 0x20, 0x15, 6, 0x50000, 0x7FFF0000, 22, 2
steps = [(LOAD, 0, 0, 0), (IF_EQUAL, 0, 3, call), (LOAD, 0, 0, 16 + 8 * index), (IF_EQUAL, 0, 1, value),
         (RETURN, 0, 0, FAIL | errno), (RETURN, 0, 0, ALLOW)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, MODE_FILTER, struct.pack("HP", len(steps), ctypes.addressof(code))) == 0
os.execv(sys.argv[5], sys.argv[5:])
"#;
