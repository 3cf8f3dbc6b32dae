//! A program that starts on a guest has its libraries loaded at home, and cannot tell.

use std::fs;
use std::io::Write;
use std::process::ChildStdin;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, call_counts, cluster, migrate, wait_for};

use crate::stays::file_cache::finish;

/// A shell that executes the lines that it is sent.
struct Shell {
    running: RunningProgram,
    stdin: ChildStdin,
}

impl Shell {
    fn start(lab: &Lab, node: Option<&str>) -> Shell {
        let program = Program::new("sh").env("HOMING_FILE_CACHE", "off").user(User::Worker);
        let mut running = lab.node(1).exec(&program).unwrap();
        let mut shell = Shell { stdin: running.stdin().unwrap(), running };
        shell.run("cd /tmp; exec 2>&1");
        node.inspect(|node| migrate(lab, shell.running.pid(), node));
        shell
    }

    /// Runs a command, and returns its output and exit status.
    fn run(&mut self, command: &str) -> String {
        let before = self.running.output_so_far().len();
        writeln!(self.stdin, "{command}\necho \"$? done\"").unwrap();
        let waited =
            self.running.wait_for_output(WAIT_TIMEOUT, |output| output[before..].ends_with(b" done\n"));
        let output = String::from_utf8_lossy(&self.running.output_so_far()[before..]).into_owned();
        assert!(waited.is_ok(), "{command}\nhas not ended ({:?}) after this output:\n{output}", waited.err());
        output
    }

    fn finish(self, lab: &Lab) {
        drop(self.stdin);
        finish(lab, self.running);
    }
}

pub(crate) fn libraries_cost_no_forwarded_calls(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut shell = Shell::start(&lab, Some("n2"));
    let pid = shell.running.pid();
    // Each library takes ten calls or more.
    let preload = "LD_PRELOAD=libm.so.6:libresolv.so.2:libutil.so.1:librt.so.1:libdl.so.2";
    assert_eq!(
        shell.run(&format!("for _ in 1 2 3 4 5 6 7 8 9 10; do {preload} /bin/true; done")),
        "0 done\n"
    );
    wait_for("the agent to poll the warden", || call_counts(&lab, pid).1 >= 30);
    let (_, forwarded) = call_counts(&lab, pid);
    assert!(forwarded < 250, "{forwarded} forwarded calls");
    shell.finish(&lab);
}

pub(crate) fn the_dynamic_linker_behaves_as_at_home(backend: Backend) {
    let lab = cluster(backend, 2);
    let (mut native, mut away) = (Shell::start(&lab, None), Shell::start(&lab, Some("n2")));
    for command in LINKER_COMMANDS {
        assert_eq!(away.run(command), native.run(command), "{command}");
    }
    away.run("sleep 1000 &");
    let is_sleep = |pid: &u32| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"sleep\n");
    wait_for("the child to sleep on the guest", || lab.node(2).bodies().unwrap().iter().any(is_sleep));
    let deputy_maps = format!("/proc/{}/maps", away.run("echo $!").lines().next().unwrap());
    wait_for("the deputy to unmap the linker's cache", || {
        let maps = lab.node(1).run(&["cat", &deputy_maps]).unwrap().text();
        maps.contains("libc.so") && !maps.contains("ld.so.cache")
    });
    away.run("kill $!; wait");
    [native, away].into_iter().for_each(|shell| shell.finish(&lab));
}

/// The agent's next poll of the warden comes too late for these requests.
pub(crate) fn a_child_can_be_named_as_soon_as_it_is_forked(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut shell = Shell::start(&lab, Some("n2"));
    let homing = lab.node(1).homing_path().unwrap().display().to_string();
    for (from, to) in [("n2", "n3"), ("n3", "n2"), ("n2", "n1")] {
        let output = shell.run(&format!("sleep 1000 & {homing} move $! {to}"));
        assert!(output.contains(&format!(" {from} -> {to} ")) && output.ends_with("\n0 done\n"), "{output}");
        shell.run("kill $!; wait");
    }
    shell.finish(&lab);
}

/// The linker blocks while it opens a FIFO.
pub(crate) fn a_blocked_dynamic_linker_receives_signals_and_migrates(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut shell = Shell::start(&lab, Some("n2"));
    shell.run("mkfifo library");
    let start = "LD_PRELOAD=./library /bin/echo started 2>/dev/null &
        until read -r name </proc/$!/comm && [ $name = echo ]; do :; done";
    assert_eq!(
        shell.run(&format!("{start}; kill -WINCH $!; kill -USR1 $!; wait $! 2>/dev/null")),
        "138 done\n"
    );
    let stop = "kill -STOP $!; until read -r _ _ state _ </proc/$!/stat && [ $state = t ]; do :; done; kill -CONT $!";
    assert_eq!(shell.run(&format!("{start}; {stop}; : >library; wait $!")), "started\n0 done\n");
    for signal in ["SIGSTOP", "SIGTSTP"] {
        assert_eq!(
            shell.run(&format!("python3 -c '{STOPS_SPAWNED_CHILD}' {signal}")),
            "stopped\nstarted\n0 done\n"
        );
    }
    for node in ["n3", "home"] {
        shell.run(start);
        migrate(&lab, shell.running.pid(), node);
        assert_eq!(shell.run(": >library; wait $!"), "started\n0 done\n");
    }
    shell.finish(&lab);
}

/// `posix_spawn` uses `vfork`, so it returns only when the guest has replaced the child's body.
const STOPS_SPAWNED_CHILD: &str = r#"
import contextlib, os, signal, sys
stop = signal.Signals[sys.argv[1]]
if os.fork() == 0:
    while True:
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if open(f"/proc/{pid}/comm").read() == "echo\n":
                    os.kill(int(pid), stop)
                    os._exit(0)
child = os.posix_spawn("/bin/echo", ["echo", "started"], {"LD_PRELOAD": "./library"}, setpgroup=0,
                       file_actions=[(os.POSIX_SPAWN_CLOSE, 2)])
assert os.WSTOPSIG(os.waitpid(child, os.WUNTRACED)[1]) == stop
print("stopped", flush=True)
os.kill(child, signal.SIGCONT)
open("library", "w").close()
sys.exit(os.waitpid(child, 0)[1])
"#;

const LINKER_COMMANDS: [&str; 14] = [
    "LD_PRELOAD=/missing.so /bin/echo ran",
    // The linker exits, because the library is invalid.
    "mkdir -p $$; echo text >$$/libc.so.6; (cd $$; LD_LIBRARY_PATH=. /bin/echo ran)",
    // The linker gets SIGBUS, because the library ends before its data.
    "head -c 8192 /lib/x86_64-linux-gnu/libc.so.6 >$$/libc.so.6; (cd $$; LD_LIBRARY_PATH=. /bin/echo ran)",
    "ldd /bin/ls | cut -d'(' -f1",
    "LD_DEBUG=libs /bin/true 2>&1 | cut -f2",
    "/lib64/ld-linux-x86-64.so.2 /bin/echo ran",
    "env --block-signal=TRAP --ignore-signal=INT env --list-signal-handling true",
    "env --block-signal=TTIN env --list-signal-handling true",
    "env --ignore-signal=TRAP env --list-signal-handling ls /proc/self/fd",
    "sh -c 'trap : USR1; grep SigCgt /proc/$$/status; true'",
    // The C library takes a thread's default stack size from its first call, which the guest answers.
    "for kib in 600 5000 unlimited; do (ulimit -S -s $kib; exec python3 -c 'import ctypes
libc, attributes, size = ctypes.CDLL(None), ctypes.create_string_buffer(64), ctypes.c_size_t()
libc.pthread_getattr_default_np(attributes)
libc.pthread_attr_getstacksize(attributes, ctypes.byref(size))
print(size.value)'); done",
    "grep -c ld.so.cache /proc/self/maps",
    // Some of these limits suffice for the program, but not for a deputy.
    "for kib in $(seq 2800 100 4600); do (ulimit -v $kib; exec /bin/echo ran); done",
    "for kib in $(seq 300 100 2000); do (ulimit -d $kib; exec /bin/echo ran); done",
];
