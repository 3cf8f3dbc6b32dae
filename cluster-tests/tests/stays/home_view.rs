//! A program that is away sees its home's identity, files, processes and clocks, never the guest's.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::ChildStdin;
use std::time::{SystemTime, UNIX_EPOCH};

use cluster_tests::lab::{Backend, Lab, LabNode, NAME_PORT, Program, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, nice};
use serde_json::Value;

use super::migrate_and_verify;

/// A single process queries the system with its own system calls, and keeps its nice value at every node.
pub(crate) fn python_sees_its_home_while_away(backend: Backend) {
    let lab = cluster(backend, 3);
    let _marks = plant_markers(&lab);
    let home = lab.node(1);
    let command = ["-n", "7", "python3", "-u", "-c", PYTHON, &NAME_PORT.to_string()];
    let program = Program::new("nice").args(&command);
    let mut reporter = Reporter::start(home, &program.user(User::Worker));
    let at_home = reporter.request_json();
    assert_eq!(at_home["name on 127.0.0.1"], "n1");
    assert_eq!(at_home["hosts"], serde_json::json!(["n1", "n1", "n1"]));
    assert!(at_home["/etc/passwd"].as_str().unwrap().contains("marker-n1:"));
    assert_eq!(at_home["own file"], "of n1");
    let part = reporter.running.main_process();
    assert_eq!(at_home["ids"][0], part.pid);
    let niceness = nice(part.outer_pid);
    assert!(niceness >= Some(7));
    for to in [2, 3, 2, 1] {
        migrate_and_verify(&lab, part, to);
        let bodies = if to == 1 { vec![part.outer_pid] } else { lab.node(to).bodies().unwrap() };
        assert_eq!(
            bodies.iter().map(|body| nice(*body)).collect::<Vec<_>>(),
            [niceness],
            "nice value at n{to}"
        );
        let (earliest, now) = (uptime_s(home), unix_s());
        let mut reports = reporter.request_json();
        let (latest, later) = (uptime_s(home), unix_s());
        for (clock, from, until) in [
            ("CLOCK_REALTIME", now, later),
            ("CLOCK_BOOTTIME", earliest, latest),
            ("CLOCK_MONOTONIC", earliest - boottime_offset(&at_home), latest - boottime_offset(&at_home)),
            ("/proc/uptime", earliest, latest),
        ] {
            let reading = reports["clocks"][clock].as_f64().unwrap();
            assert!(
                (from - SLACK_S..=until + SLACK_S).contains(&reading),
                "{clock} at n{to} is {reading}, expected about {from}"
            );
        }
        assert_sees_home_processes(&reports["programs"], to);
        for key in ["clocks", "programs"] {
            reports[key] = at_home[key].clone();
        }
        for (key, expected) in at_home.as_object().unwrap() {
            assert_eq!(&reports[key], expected, "{key} at n{to} differs from home");
        }
    }
    assert_eq!(reporter.finish(), 0);
}

/// A shell queries the system through child processes, which start while it is away.
pub(crate) fn a_shell_sees_its_home_while_away(backend: Backend) {
    let lab = cluster(backend, 3);
    let _marks = plant_markers(&lab);
    let mut reporter =
        Reporter::start(lab.node(1), &Program::new("sh").args(&["-c", SHELL]).user(User::Root));
    let at_home = reporter.request_pairs();
    assert_eq!(at_home["uname"], "n1");
    assert_eq!(at_home["own file"], "of n1");
    assert!(at_home["passwd"].starts_with("marker-n1:"));
    let part = reporter.running.main_process();
    for to in [2, 3, 1] {
        migrate_and_verify(&lab, part, to);
        let mut reports = reporter.request_pairs();
        let programs = reports.remove("programs").unwrap();
        assert_sees_home_processes(&programs.split(' ').map(Value::from).collect(), to);
        for (key, value) in reports {
            assert_eq!(value, at_home[&key], "{key} at n{to} differs from home");
        }
    }
    assert_eq!(reporter.finish(), 0);
}

/// A program that prints a report for each line of input.
struct Reporter {
    running: RunningProgram,
    stdin: ChildStdin,
    requests: usize,
}

impl Reporter {
    fn start(home: &LabNode, program: &Program) -> Reporter {
        let mut running = home.exec(program).unwrap();
        let stdin = running.stdin().unwrap();
        Reporter { running, stdin, requests: 0 }
    }

    fn request_text(&mut self) -> String {
        writeln!(self.stdin, "?").unwrap();
        self.requests += 1;
        let result = self.running.wait_for_output(WAIT_TIMEOUT, |output| {
            output.split(|byte| *byte == REPORT_END).count() > self.requests
        });
        let output = self.running.output();
        result.unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&output)));
        let reports: Vec<_> = output.split(|byte| *byte == REPORT_END).collect();
        String::from_utf8(reports[self.requests - 1].to_vec()).unwrap()
    }

    fn request_json(&mut self) -> Value {
        serde_json::from_str(&self.request_text()).unwrap()
    }

    /// Requests a report and parses its `key=value` lines.
    fn request_pairs(&mut self) -> BTreeMap<String, String> {
        let text = self.request_text();
        let lines = text.lines().filter_map(|line| line.split_once('='));
        lines.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect()
    }

    fn finish(self) -> i32 {
        drop(self.stdin);
        self.running.finish(WAIT_TIMEOUT).unwrap().code
    }
}

/// Gives each node a marker file and a marker process that no other node has.
pub(crate) fn plant_markers(lab: &Lab) -> Vec<RunningProgram> {
    let marked = lab.nodes().iter().map(|node| {
        let program = format!("/tmp/only-at-{}", node.name());
        node.write_file("/tmp/own-file", format!("of {}\n", node.name()).as_bytes()).unwrap();
        node.install("/usr/bin/sleep".as_ref(), &program).unwrap();
        node.exec(&Program::new(program).args(&["1000"])).unwrap()
    });
    marked.collect()
}

/// Asserts that the process list contains home's marker process and no other node's.
fn assert_sees_home_processes(programs: &Value, at: usize) {
    let programs = programs.as_array().unwrap();
    let marks: Vec<_> =
        programs.iter().filter(|name| name.as_str().unwrap().starts_with("only-at-")).collect();
    assert_eq!(marks, ["only-at-n1"], "processes visible from n{at}: {programs:?}");
}

fn uptime_s(node: &LabNode) -> f64 {
    let reading =
        node.exec(&Program::new("cat").args(&["/proc/uptime"])).unwrap().finish(WAIT_TIMEOUT).unwrap();
    reading.text().split(' ').next().unwrap().parse().unwrap()
}

/// Returns how far `CLOCK_BOOTTIME` is ahead of `CLOCK_MONOTONIC` at home.
fn boottime_offset(at_home: &Value) -> f64 {
    let clock = |name: &str| at_home["clocks"][name].as_f64().unwrap();
    clock("CLOCK_BOOTTIME") - clock("CLOCK_MONOTONIC")
}

fn unix_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64()
}

/// Byte that terminates each report.
const REPORT_END: u8 = b'\x04';

/// Tolerance for clock readings, in seconds. The other nodes' clocks differ by a thousand seconds.
const SLACK_S: f64 = 1.0;

const PYTHON: &str = r#"
import fcntl, glob, json, os, pwd, resource, socket, struct, sys, time

def read(path):
    with open(path) as file:
        return file.read()

def told():
    with socket.create_connection(('127.0.0.1', int(sys.argv[1]))) as server:
        return server.makefile().readline().strip()

def interfaces():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as out:
        names = [name for _, name in socket.if_nameindex()]
        addresses = {}
        for name in names:
            try:
                raw = fcntl.ioctl(out, 0x8915, struct.pack('256s', name.encode()))
                addresses[name] = socket.inet_ntoa(raw[20:24])
            except OSError as error:
                addresses[name] = error.errno
        return addresses

def programs():
    seen = []
    for path in glob.glob('/proc/[0-9]*/comm'):
        try:
            seen.append(read(path).strip())
        except OSError:
            pass
    return sorted(seen)

def status():
    lines = dict(line.split(':\t', 1) for line in read('/proc/self/status').splitlines() if ':\t' in line)
    return [lines[key].strip() for key in ('Name', 'Pid', 'PPid', 'Uid', 'Gid', 'Groups', 'Threads')]

def clocks():
    names = ('CLOCK_REALTIME', 'CLOCK_MONOTONIC', 'CLOCK_BOOTTIME')
    clocks = {name: time.clock_gettime(getattr(time, name)) for name in names}
    return clocks | {'/proc/uptime': float(read('/proc/uptime').split()[0])}

for line in sys.stdin:
    root = os.stat('/')
    print(json.dumps({
        '/etc/passwd': read('/etc/passwd'),
        'own user': pwd.getpwuid(os.getuid()).pw_name,
        'hosts': [socket.gethostname(), os.uname().nodename, read('/etc/hostname').strip()],
        'kernel': list(os.uname()),
        'name on 127.0.0.1': told(),
        'interfaces': interfaces(),
        'own file': read('/tmp/own-file').strip(),
        'ids': [os.getpid(), os.getppid(), os.getuid(), os.geteuid(), os.getgid(), os.getgroups(), os.getsid(0), os.getpgrp()],
        'places': [os.getcwd(), os.readlink('/proc/self/exe'), os.readlink('/proc/self/cwd'), os.readlink('/proc/self/root')],
        'command': [read('/proc/self/cmdline'), read('/proc/self/comm'), read('/proc/%d/comm' % os.getpid())],
        'environment': dict(os.environ),
        'descriptors': [os.readlink('/proc/self/fd/%d' % fd) for fd in (0, 1, 2)],
        'status': status(),
        'mounts': read('/proc/self/mountinfo'),
        'cgroup': read('/proc/self/cgroup'),
        'sockets': [line.split()[1:4] for line in read('/proc/net/udp').splitlines()[1:] if ':1E45 ' in line],
        'namespaces': [os.readlink('/proc/self/ns/' + name) for name in ('mnt', 'net', 'uts', 'ipc', 'pid', 'user')],
        'root': [root.st_dev, root.st_ino],
        'limits': [resource.getrlimit(limit) for limit in range(16)],
        'programs': programs(),
        'clocks': clocks(),
    }) + '\x04', end='')
"#;

const SHELL: &str = r#"
while read -r line; do
    echo "uname=$(uname -a | cut -d ' ' -f 2)"
    echo "hostname=$(hostname) $(cat /etc/hostname)"
    echo "passwd=$(grep ^marker- /etc/passwd)"
    echo "user=$(id -un) $(id -u) $(id -G)"
    echo "own file=$(cat /tmp/own-file)"
    echo "ids=$$ $PPID"
    echo "place=$(pwd) $(readlink /proc/$$/exe) $(readlink /proc/$$/root)"
    echo "parent=$(sh -c 'echo $PPID')"
    echo "descriptors=$(readlink /proc/$$/fd/0) $(readlink /proc/$$/fd/1)"
    echo "name on 127.0.0.1=$(perl -MIO::Socket::INET -e 'print IO::Socket::INET->new("127.0.0.1:7")->getline')"
    echo "programs=$(ps -e -o comm= | tr '\n' ' ' | tr -s ' ')"
    printf '\004'
done
"#;
