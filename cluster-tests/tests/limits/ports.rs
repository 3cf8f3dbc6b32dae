//! The limits of ports that only the kernel or a running relay enforces.

use std::fmt::Write;

use cluster_tests::lab::{Backend, Lab, LabNode, Program, User};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, wait_for};

pub(crate) fn directories(ground: Backend) {
    let lab = Lab::new(ground, 1).unwrap();
    let node = lab.node(1);
    let mut passwd = "root:x:0:0::/root:/bin/sh\n".to_owned();
    (2000..2257).for_each(|uid| writeln!(passwd, "user{uid}:x:{uid}:{uid}::/:/bin/sh").unwrap());
    node.write_file("/etc/passwd", passwd.as_bytes()).unwrap();
    lab.start_cluster().unwrap();
    assert_eq!(
        python(node, DIRECTORIES),
        "256 users have a tmpfs, 1 not\n2047 files, 4194304 bytes\n65536 inodes, 16777216 bytes"
    );
}

pub(crate) fn datagram_clients(ground: Backend) {
    let lab = cluster(ground, 2);
    let (home, other) = (lab.node(1), lab.node(2));
    let server = home.exec(&Program::new("python3").args(&["-u", "-c", LATE_SERVER])).unwrap();
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"bound\n").unwrap();
    wait_for("the mirror", || other.run(&["test", "-S", "/run/homing/port/n1/worker/late"]).is_ok());
    assert_eq!(python(other, DATAGRAM_CLIENTS), "1024 replies, none for the first");
}

pub(crate) fn node_clients(ground: Backend) {
    let lab = cluster(ground, 1);
    let node = lab.node(1);
    // The relay runs only while there is a port.
    assert_eq!(serve(node, "any"), 0);
    wait_for("the relay", || node.run(&["test", "-S", "/run/homing/port/n1/node/device"]).is_ok());
    assert_eq!(python(node, NODE_CLIENTS), "32 of one user, 224 of others");
}

pub(crate) fn names(ground: Backend) {
    let lab = cluster(ground, 1);
    let node = lab.node(1);
    let longest = 107 - "/run/homing/port/n1/worker/".len();
    assert_eq!([longest, longest + 1].map(|length| serve(node, &"x".repeat(length))), [0, 2]);

    let listing = || node.homing(&["port", "ls"]).unwrap().text();
    let of_worker = || -> Vec<String> {
        listing()
            .split_whitespace()
            .filter(|word| word.starts_with("n1/worker/"))
            .map(str::to_owned)
            .collect()
    };
    let make = |names: &str| {
        let script =
            format!("import os\nfor name in {names}: os.mknod(f'/run/homing/port/n1/{{name}}', 0o140600)");
        python(node, &script)
    };
    make("(f'worker/{number}' for number in range(511))");
    wait_for("512 ports", || of_worker().len() == 512);
    let before = of_worker();
    make("'worker/extra', 'colleague/later'");
    wait_for("the next listing", || listing().contains("n1/colleague/later"));
    let after = of_worker();
    let gone: Vec<_> = before.iter().filter(|port| !after.contains(port)).collect();
    assert!(after == before, "{} ports, without {gone:?}", after.len());
}

/// Returns the exit code of `homing port serve`.
fn serve(node: &LabNode, name: &str) -> i32 {
    let running = node.start_homing_as(User::Worker, &["port", "serve", name, "--keep", "--", "true"]);
    running.unwrap().finish(WAIT_TIMEOUT).unwrap().code
}

/// Returns the output of a script that root runs.
fn python(node: &LabNode, script: &str) -> String {
    let program = Program::new("python3").args(&["-c", script]).user(User::Root);
    let finished = node.exec(&program).unwrap().finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    finished.text()
}

const DIRECTORIES: &str = r#"
import errno, glob, itertools, os
def until_full(step):
    for count in itertools.count():
        try:
            step(count)
        except OSError as error:
            assert error.errno == errno.ENOSPC
            return count
def enter(directory):
    os.seteuid(0)
    os.chdir(directory)
    os.seteuid(os.stat(".").st_uid)
def fill():
    with open("0", "wb", buffering=0) as file:
        until_full(lambda _: file.write(bytes(4096)))
        return file.tell()
users = glob.glob("/run/homing/port/n1/user*")
own = [user for user in users if os.path.ismount(user)]
others = [user for user in users if user not in own]
print(len(own), "users have a tmpfs,", len(others), "not")
enter(own[0])
print(until_full(lambda count: os.mknod(str(count))), "files,", fill(), "bytes")
enter(others[0])
print(os.statvfs(".").f_files, "inodes,", fill(), "bytes")
"#;

/// A server that replies, oldest client first, once 1025 clients are waiting.
const LATE_SERVER: &str = r#"
import signal, socket
server = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
server.bind("/run/homing/port/n1/worker/late")
print("bound")
for sender in [server.recvfrom(1)[1] for _ in range(1025)]:
    try:
        server.sendto(b"!", sender)
    except OSError:
        pass
signal.pause()
"#;

const DATAGRAM_CLIENTS: &str = r#"
import os, pwd, resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
worker = pwd.getpwnam("worker")
os.setgid(worker.pw_gid)
os.setuid(worker.pw_uid)
ends = [socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) for _ in range(1025)]
for end in ends:
    end.bind("")
    end.sendto(b"?", "/run/homing/port/n1/worker/late")
print(sum(end.recv(1) == b"!" for end in ends[1:]), "replies", end="")
try:
    ends[0].recv(1, socket.MSG_DONTWAIT)
except BlockingIOError:
    print(", none for the first")
"#;

/// A script whose clients all stay connected.
const NODE_CLIENTS: &str = r#"
import os, socket
ends = []
def is_served(uid):
    ends.append(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    os.seteuid(uid)
    ends[-1].connect("/run/homing/port/n1/node/time")
    os.seteuid(0)
    try:
        ends[-1].send(b"m")
        return b"unix_ms" in ends[-1].recv(100)
    except ConnectionError:
        return False
print(sum(map(is_served, [2000] * 33)), "of one user,", sum(map(is_served, range(3000, 3225))), "of others")
"#;
