//! Recovery of programs whose appends, or whose consumed events, others may have seen.

use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, is_selected, migrate, migrate_alone, wait_for};

use super::super::network::{Direction, FirewallRule};
use super::{
    ONLY_DEPARTURE_POINT, RECOVERED, cluster_with_recovery, kill_guest_wardens, shell, wait_for_events, why,
};

struct Case {
    name: &'static str,
    /// The code that the program runs at its guest, after [`PRELUDE`].
    program: &'static str,
    /// The commands that another process runs meanwhile. `grown N` waits until `stat` shows as many bytes of the log.
    other: &'static str,
    /// Why the program is not recovered. Otherwise its result is the native one.
    loss: Option<&'static str>,
}

static CASES: [Case; 19] = [
    Case {
        name: "tasks",
        program: "
while (task := open('task', 'rb').read()) != b'end':
    if task != done:
        log.write(done := task)
    time.sleep(0.02)",
        other: "grown 1; printf b >task; grown 2",
        loss: Some("an input that may have changed since it appended to a file (openat)"),
    },
    // The same bytes follow another input.
    Case {
        name: "acknowledgement",
        program: "task = open('link').read(); log.write(b'!'); wait_for('stop'); print(task)",
        other: "grown 1; ln -sf source link",
        loss: Some("an input that may have changed since it appended to a file (openat)"),
    },
    // A child at home has the file mapped, and changes it without a new `ctime`.
    Case {
        name: "dirty-page",
        program: "task = open('task').read(); log.write(b'!'); wait_for('stop'); print(task)",
        other: "grown 1",
        loss: Some("an input that may have changed since it appended to a file (newfstatat)"),
    },
    Case {
        name: "session",
        program: "found = os.getsid(helper()); log.write(b'!'); wait_for('stop')",
        other: "grown 1",
        loss: Some("may have changed since it appended to a file (getsid)"),
    },
    Case {
        name: "proc",
        program: "found = os.access(f'/proc/{helper()}', os.F_OK); log.write(b'!'); wait_for('stop')",
        other: "grown 1",
        loss: Some("may have changed since it appended to a file (access)"),
    },
    Case {
        name: "renamed",
        program: "task = open('one/task').read(); log.write(b'!'); wait_for('stop')",
        other: "grown 1; mv one old; mv two one",
        loss: Some("an input that may have changed since it appended to a file (openat)"),
    },
    // Root mounts `two` on `one`.
    Case {
        name: "remounted",
        program: "task = open('one/task').read(); log.write(b'!'); wait_for('stop')",
        other: "grown 1",
        loss: Some("an input that may have changed since it appended to a file (openat)"),
    },
    Case {
        name: "chmod",
        program: "mode = os.stat('log').st_mode; log.write(b'!'); wait_for('stop')",
        other: "grown 1; chmod 700 log",
        loss: Some("may have changed since it appended to a file (newfstatat)"),
    },
    Case {
        name: "named-memory",
        program: "log.write(b'a'); wait_for('stop')",
        other: "grown 1",
        loss: Some("has memory that other processes can use"),
    },
    Case {
        name: "read-only-memory",
        program: "found = shared[0]; log.write(b'!'); wait_for('stop')",
        other: "grown 1",
        loss: Some("may have changed since it appended to a file (a mapped file)"),
    },
    // The test sends SIGUSR1 while the replay sleeps.
    Case {
        name: "signal",
        program: "
time.sleep(0 if is_first_run() else 6)
mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
log.write(b'a')
wait_for('stop')
print(mask, signal.pthread_sigmask(signal.SIG_BLOCK, []), signals)",
        other: "grown 1",
        loss: None,
    },
    Case {
        name: "random",
        program: "log.write(os.urandom(16)); wait_for('stop')",
        other: "grown 16",
        loss: Some("it writes other bytes"),
    },
    Case {
        name: "early-exit",
        program: "is_first_run() and log.write(b'a') and wait_for('stop'); os._exit(0)",
        other: "grown 1",
        loss: Some("it has an effect (exit_group) before"),
    },
    Case {
        name: "mounts",
        program: "mounts.poll(); log.write(b'a'); wait_for('stop')",
        other: "grown 1",
        loss: Some("an effect since its recovery point (poll)"),
    },
    Case {
        name: "home-shared",
        program: "log.write(b'a'); wait_for('stop')",
        other: "grown 1",
        loss: Some("has memory that other processes can use"),
    },
    Case {
        name: "make",
        program: "
is_outdated = os.stat('log').st_mtime < os.stat('source').st_mtime
places = [(log.tell(), os.fstat(log.fileno()).st_size, log.write(b'ab')) for _ in range(3) if is_outdated]
os.writev(log.fileno(), [b'c', b'd'])
wait_for('stop')
print(places, log.tell())",
        other: "grown 8; cat log",
        loss: None,
    },
    Case { name: "stopped", program: "log.write(b'a'); wait_for('stop')", other: "grown 1", loss: None },
    Case {
        name: "longer-write",
        program: "
count = log.write(b'ab' if is_first_run() else b'abcd')
wait_for('stop')
log.write(b'abcd'[count:])",
        other: "grown 2",
        loss: None,
    },
    Case {
        name: "shared-memory",
        program: "
with lock:
    shared[0] += 1
    log.write(shared[:1])
    wait_for('stop')
print(shared[0], lock.acquire(False))",
        other: "grown 1",
        loss: None,
    },
];

/// No byte of a log disappears, and each program gives its native result or status 75.
pub(super) fn is_exact_or_lost(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let cases = || CASES.iter().filter(|case| is_selected(case.name));
    let away: Vec<_> = cases().map(|case| (case, start(&lab, case, "away"))).collect();
    let native: Vec<_> =
        cases().map(|case| case.loss.is_none().then(|| start(&lab, case, "native"))).collect();
    let pid_of = |name: &str| pid_in(&lab, name);
    for (case, program) in &away {
        program.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        if case.name == "home-shared" {
            migrate_alone(&lab, pid_of(case.name), "n2");
        } else {
            migrate(&lab, pid_of(case.name), "n2");
        }
    }
    let mount = "mkdir /tmp/mount; mount -t tmpfs tmpfs /tmp/mount; umount /tmp/mount";
    assert_eq!(lab.node(1).run(&["sh", "-ec", mount]).unwrap().code, 0);
    let others = cases().zip(&native).flat_map(|(case, native)| {
        let places = std::iter::once("away").chain(native.as_ref().map(|_| "native"));
        places.map(move |place| {
            format!(
                "(cd /tmp/{}-{place}; {OTHER_PRELUDE}; {}; kill $!; wait $! || true) &\n",
                case.name, case.other
            )
        })
    });
    shell(&lab, &format!("{} wait", others.collect::<String>()));
    let log = |case: &Case, place| lab.node(1).read_file(&format!("/tmp/{}-{place}/log", case.name)).unwrap();
    let seen: Vec<_> = cases().map(|case| log(case, "away")).collect();

    let mount = ["mount", "--bind", "/tmp/remounted-away/two", "/tmp/remounted-away/one"];
    if is_selected("remounted") {
        assert_eq!(lab.node(1).run(&mount).unwrap().code, 0);
    }
    for name in ["home-shared", "named-memory"].into_iter().filter(|name| is_selected(name)) {
        wait_for("the coverage to end", || {
            why(&lab, pid_of(name)).contains("memory that other processes can use")
        });
    }

    let stopped = is_selected("stopped").then(|| pid_of("stopped"));
    let wait_for_state = |pid: u32, states: &[&str]| {
        wait_for("the stop", || {
            let status =
                String::from_utf8(lab.node(1).read_file(&format!("/proc/{pid}/status")).unwrap()).unwrap();
            states.iter().any(|state| status.contains(state))
        });
    };
    if let Some(pid) = stopped {
        shell(&lab, &format!("kill -STOP {pid}"));
        wait_for_state(pid, &["(stopped)", "(tracing stop)"]);
    }
    kill_guest_wardens(&lab);
    if is_selected("signal") {
        wait_for("the replay", || why(&lab, pid_of("signal")).contains("where it repeats its appends"));
        shell(&lab, "kill -USR1 $(cat /tmp/signal-away/pid) $(cat /tmp/signal-native/pid)");
    }
    wait_for_events(&lab, RECOVERED, native.iter().flatten().count());
    if let Some(pid) = stopped {
        wait_for_state(pid, &["(stopped)"]);
        shell(&lab, &format!("kill -CONT {pid}"));
    }
    for (((case, program), native), seen) in away.into_iter().zip(native).zip(seen) {
        if let Some(native) = native {
            shell(&lab, &format!("touch /tmp/{0}-away/stop /tmp/{0}-native/stop", case.name));
            let [recovered, native] = [program, native].map(|program| program.finish(WAIT_TIMEOUT).unwrap());
            assert_eq!((recovered.code, recovered.text()), (0, native.text()), "{}", case.name);
            assert_eq!(log(case, "away"), log(case, "native"), "{}", case.name);
        } else {
            assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 75, "{}", case.name);
            assert_eq!(log(case, "away"), seen, "{}", case.name);
        }
    }
    for loss in cases().filter_map(|case| case.loss) {
        wait_for_events(&lab, loss, cases().filter(|case| case.loss == Some(loss)).count());
    }
    assert!(!lab.node(1).homing(&["events"]).unwrap().text().contains("so it exits with status 75"));
    shell(&lab, "rm -f /dev/shm/named-memory /dev/shm/read-only-memory");
    assert_eq!(lab.node(1).run(&["umount", "/tmp/remounted-away/one"]).unwrap().code, 0);
}

/// The first program is recovered long before the lease ends. The rehearsal of the second fails, and that of the third is
/// still running when the link returns. Both have then moved an offset, opened a file and written a mapped one.
/// All have a pending signal that they have blocked only since their point.
pub(super) fn with_a_silent_guest(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let cases = [
        ("repeatable", "b'a'"),
        ("differing", "os.urandom(8)"),
        ("slow", "is_first_run() and b'a' or time.sleep(999)"),
    ];
    let programs = cases.map(|(name, bytes)| {
        let program = start_program(&lab, (name, "away"), &SILENCED.replace("BYTES", bytes));
        program.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        program
    });
    for program in &programs {
        migrate(&lab, program.pid(), "n2");
    }
    let for_all = |commands: &str| shell(&lab, &format!("for d in /tmp/*-away; do cd $d; {commands}; done"));
    for_all(": >go");
    for_all("until [ $(stat -c %s log) -gt 1 ]; do sleep 0.05; done");
    let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
    for_all("kill -USR1 $(cat pid); kill -USR2 $(cat pid)");
    wait_for_events(&lab, RECOVERED, 1);
    let slow = programs[2].pid();
    // The rehearsal has opened the file, and sleeps.
    wait_for("the rehearsal", || {
        let descriptors = lab.node(1).run(&["ls", "-l", &format!("/proc/{slow}/fd")]).unwrap();
        descriptors.text().contains("slow-away/task")
    });
    assert!(why(&lab, slow).contains("recovery: covered"));
    drop(fault);
    for_all("touch stop");
    for (program, (name, _)) in programs.into_iter().zip(cases) {
        let finished = program.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(
            (finished.code, finished.text()),
            (0, "ready\nb'0' b'1' b'2' b'0' [1] True\n0".into()),
            "{name}"
        );
    }
    let events = lab.node(1).homing(&["events"]).unwrap().text();
    assert!(events.matches(RECOVERED).count() == 1, "{events}");
    assert_eq!(lab.node(1).read_file("/tmp/repeatable-away/log").unwrap(), b"!a");
}

pub(super) fn with_a_held_writer(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, ONLY_DEPARTURE_POINT);
    let program = "os.getppid(); log.write(b'a'); wait_for('stop')";
    let writer = start_program(&lab, ("held", "away"), program);
    writer.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(&lab, writer.pid(), "n2");
    shell(&lab, "cd /tmp/held-away; : >go; until [ -s log ]; do sleep 0.05; done");
    kill_guest_wardens(&lab);
    assert_eq!(writer.finish(WAIT_TIMEOUT + Duration::from_secs(60)).unwrap().code, 75);
    wait_for_events(&lab, "(getppid)", 1);
}

pub(super) fn of_a_steady_writer(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let program = "
for step in range(400):
    log.write(b'%3d\\n' % step)
    time.sleep(0.1)";
    let case = Case { name: "steady", program, other: "", loss: None };
    let writer = start(&lab, &case, "away");
    writer.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(&lab, writer.pid(), "n2");
    shell(&lab, ": >/tmp/steady-away/go");
    let log = || lab.node(1).read_file("/tmp/steady-away/log").unwrap();
    let path = format!("/proc/{}/root/tmp/steady-away/log", lab.node(1).init_pid());
    for lines in (50..=350).step_by(50) {
        wait_for("more lines", || std::fs::metadata(&path).unwrap().len() >= 4 * lines);
    }
    let text = why(&lab, writer.pid());
    let age =
        text.split_once("a loss would repeat ").and_then(|(_, rest)| rest.split_once(" s")?.0.parse().ok());
    assert!(age.is_some_and(|age: u64| age <= 31), "{text}");
    kill_guest_wardens(&lab);
    assert_eq!(writer.finish(WAIT_TIMEOUT + Duration::from_secs(40)).unwrap().code, 0);
    wait_for_events(&lab, RECOVERED, 1);
    assert_eq!(log(), (0..400).flat_map(|step| format!("{step:3}\n").into_bytes()).collect::<Vec<_>>());
}

fn pid_in(lab: &Lab, name: &str) -> u32 {
    let text = lab.node(1).read_file(&format!("/tmp/{name}-away/pid")).unwrap();
    String::from_utf8(text).unwrap().parse().unwrap()
}

fn start(lab: &Lab, case: &Case, place: &str) -> RunningProgram {
    start_program(lab, (case.name, place), case.program)
}

fn start_program(lab: &Lab, (name, place): (&str, &str), program: &str) -> RunningProgram {
    let (directory, text) = (format!("/tmp/{name}-{place}"), format!("{PRELUDE}{program}"));
    let args = ["-c", &text, &directory, name];
    lab.node(1).exec(&Program::new("python3").args(&args).user(User::Worker)).unwrap()
}

/// In a rehearsal it reads further than at its guest, and writes to a page that the guest has yet to fetch.
const SILENCED: &str = "
first = os.read(digits, 1)
log.write(b'!')
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
with open('task') as task:
    if sys.argv[2] != 'repeatable' and not is_first_run():
        os.read(digits, 1)
        mapped[-1:] = b'x'
    data = BYTES
log.write(data)
wait_for('stop')
is_closed = os.open('task', os.O_RDONLY) == free_fd
print(first, os.read(digits, 1), os.read(digits, 1), mapped[-1:], signals, is_closed)
print(signal.sigtimedwait([signal.SIGUSR2], 0).si_code)";

/// Starts the helper, whose end a program can notice without any file, and lets the program begin.
const OTHER_PRELUDE: &str = "grown() { until [ $(stat -c %s log) -ge $1 ]; do sleep 0.05; done; }
    until [ -e link ]; do sleep 0.05; done
    sleep 1000 >/dev/null 2>&1 & echo $! >helper; : >go";

/// A program pauses after `go` because file times cannot order the events of one clock tick. `touch` would change that file twice.
const PRELUDE: &str = r#"
import _thread, os, resource, select, signal, sys, time
def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.05)
def helper():
    return int(open("helper").read())
def is_first_run():
    # In a replay each call stops the thread twice.
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    for _ in range(200):
        os.getpid()
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw < before + 200
os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
# The lab's nsenter would stop with its child, and never continue.
if sys.argv[2] == "stopped" and (child := os.fork()):
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
with open("pid", "w") as file:
    file.write(str(os.getpid()))
log, done = open("log", "wb", 0), None
os.utime("log", (1, 1))
os.mkdir("one")
os.mkdir("two")
signals = []
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
for name in "source", "task", "one/task", "two/task":
    with open(name, "w") as file:
        file.write("a")
os.symlink("task", "link")
if sys.argv[2] == "mounts":
    mounts = select.poll()
    mounts.register(os.open("/proc/self/mounts", os.O_RDONLY), select.POLLPRI)
if sys.argv[2] == "shared-memory":
    import mmap, multiprocessing
    lock, shared = multiprocessing.Lock(), mmap.mmap(-1, 4096)
    shared[0] = 7
if sys.argv[2] == "dirty-page":
    import mmap
    (reader, writer), (is_dirty, child) = os.pipe(), os.pipe()
    if os.fork() == 0:
        os.close(writer)
        shared = mmap.mmap(os.open("task", os.O_RDWR), 1)
        shared[:1] = b"a"
        os.write(child, b"!")
        while not os.path.getsize("log") and not select.select([reader], [], [], 0.05)[0]:
            pass
        shared[:1] = b"b"
        os.read(reader, 1)
        os._exit(0)
    os.read(is_dirty, 1)
if sys.argv[2] == "home-shared":
    import mmap
    shared, (reader, writer) = mmap.mmap(-1, 4096), os.pipe()
    if os.fork() == 0:
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
if sys.argv[2] == "named-memory":
    import mmap
    named = os.open(f"/dev/shm/named-memory", os.O_RDWR | os.O_CREAT)
    os.ftruncate(named, 4096)
    shared = mmap.mmap(named, 4096)
if sys.argv[2] == "read-only-memory":
    import mmap
    with open("/dev/shm/read-only-memory", "w") as file:
        file.write("a")
    shared = mmap.mmap(os.open("/dev/shm/read-only-memory", os.O_RDONLY), 0, prot=mmap.PROT_READ)
if sys.argv[2] in ("repeatable", "differing", "slow"):
    import mmap
    with open("digits", "wb") as file:
        file.write(b"012".ljust(4 << 20, b"0"))
    digits = os.open("digits", os.O_RDONLY)
    mapped = mmap.mmap(os.open("digits", os.O_RDONLY), 0, mmap.MAP_PRIVATE)
    os.close(free_fd := os.dup(digits))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    _thread.start_new_thread(time.sleep, (9999,))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR2])
if sys.argv[2] == "held":
    _thread.start_new_thread(exec, ("while True: pass", {}))
if sys.argv[2] in ("make", "random"):
    _thread.start_new_thread(select.epoll().poll, ())
os.write(1, b"ready\n")
wait_for("go")
time.sleep(0.05)
"#;
