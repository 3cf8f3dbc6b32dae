//! A confined program that is away attempts many operations at home, and home allows only those of its profile.

use std::io::Write;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, wait_for};
use serde_json::Value;

use super::migrate_and_verify;
use super::openers::as_root;

/// The `files` profile allows access to files below the program's directory.
pub(crate) fn a_confined_program_can_use_only_its_own_files(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut prober = Prober::start(&lab, "files");
    let at_home = prober.probe();
    assert!(
        at_home["symlink"] == "ok" && at_home["connect"] == "ok",
        "nothing should be refused at home: {at_home}"
    );
    migrate_and_verify(&lab, prober.running.main_process(), 2);
    let expected = |operation: &str| match operation {
        "use what is open" | "create" | "rename" | "mkdir" | "unlink" | "read system" | "signal itself"
        | "fork" | "memfd" | "null" => "ok",
        "signal other" | "pidfd" | "limit other" | "semaphore" | "chmod open" | "send to"
        | "connect open" => "EPERM",
        _ => "EACCES",
    };
    assert_outcomes(&prober.probe(), expected);
    // Refused calls are reported, even by an agent that started after the program left, and the program cannot come
    // home.
    lab.node(1).kill_agent();
    lab.node(1).start_agent().unwrap();
    lab.wait_for_members().unwrap();
    let pid = prober.running.pid().to_string();
    let homing = |args: &[&str]| lab.node(1).homing(args).unwrap();
    wait_for("`homing why` to report the refused calls", || {
        homing(&["why", &pid]).text().contains("refused away from home: connect")
    });
    let why = homing(&["why", &pid]).text();
    assert!(why.contains("confined away from home to files"), "{why}");
    assert!(why.contains("confinement cannot be enforced at home"), "{why}");
    let listed = homing(&["ps"]).text();
    assert!(listed.contains("confined to files, ") && listed.contains(" calls refused"), "{listed}");
    let home = homing(&["move", &pid, "home"]);
    assert_eq!(home.code, REFUSED, "{}", String::from_utf8_lossy(&home.stderr));
    migrate(&lab, prober.running.pid(), "n3");
    assert_outcomes(&prober.probe(), expected);
    prober.finish();
}

/// The `compute` profile allows only descriptors that are already open.
pub(crate) fn a_confined_program_can_use_only_its_open_descriptors(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut prober = Prober::start(&lab, "compute");
    prober.probe();
    migrate_and_verify(&lab, prober.running.main_process(), 2);
    assert_outcomes(&prober.probe(), |operation| match operation {
        "use what is open" | "signal itself" | "fork" | "memfd" => "ok",
        "signal other" | "pidfd" | "limit other" | "semaphore" | "chmod open" | "send to"
        | "connect open" => "EPERM",
        _ => "EACCES",
    });
    prober.finish();
}

/// Another process keeps exchanging a directory with a link to one outside.
pub(crate) fn a_link_that_is_swapped_in_leads_no_confined_call_outside(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut confined = start_confined(&lab, SWAPPED_SCRIPT);
    migrate(&lab, confined.pid(), "n2");
    let inspect = "cd /tmp/others; stat -c '%n %s %y' . *";
    let before = as_root(&lab, inspect);
    let swapper = lab.node(1).exec(&Program::new("python3").args(&["-uSc", SWAPPER_SCRIPT])).unwrap();
    swapper.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    writeln!(confined.stdin().unwrap()).unwrap();
    let finished = confined.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.text(), "there\nnone leaked", "{}", String::from_utf8_lossy(&finished.stderr));
    assert_eq!(as_root(&lab, inspect), before);
}

pub(crate) fn a_confined_programs_permitted_calls_have_their_native_results(backend: Backend) {
    let lab = cluster(backend, 2);
    let [native, away] = [false, true].map(|migrates| {
        as_root(&lab, "rm -rf /tmp/own");
        let mut confined = start_confined(&lab, PERMITTED_SCRIPT);
        if migrates {
            migrate(&lab, confined.pid(), "n2");
        }
        writeln!(confined.stdin().unwrap()).unwrap();
        let finished = confined.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
        finished.text()
    });
    assert_eq!(away, native);
}

/// Natively the call needs no descriptor, and an error would look like a missing file.
pub(crate) fn a_confined_program_without_a_free_descriptor_is_lost(backend: Backend) {
    let lab = cluster(backend, 2);
    let script = "import os, resource, sys; print('there'); sys.stdin.readline(); free = os.dup(0); os.close(free); \
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, free)); print(os.path.exists('.'))";
    let mut confined = start_confined(&lab, script);
    migrate(&lab, confined.pid(), "n2");
    writeln!(confined.stdin().unwrap()).unwrap();
    let finished = confined.finish(WAIT_TIMEOUT).unwrap();
    let message = String::from_utf8_lossy(&finished.stderr);
    assert_eq!((finished.code, finished.text().as_str()), (75, "there"), "{message}");
    assert!(message.contains("hard limit"), "{message}");
}

/// Starts a Python script with the `files` profile in `/tmp/own`, and waits for its first line.
fn start_confined(lab: &Lab, script: &str) -> RunningProgram {
    let start =
        "mkdir -p /tmp/own /tmp/others; cd /tmp/own; exec \"$0\" run --confine files -- python3 -uSc \"$1\"";
    let program = Program::new("sh").args(&["-c", start, &homing().unwrap().to_string_lossy(), script]);
    let running = lab.node(1).exec(&program).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    running
}

/// Each call is repeated until it has both succeeded and been refused often.
const SWAPPED_SCRIPT: &str = r#"
import os, sys
os.mkdir("sub")
os.symlink("/tmp/others", "link")
for directory, text in ("sub", "own"), ("/tmp/others", "secret"):
    for name in "read", "cut":
        with open(f"{directory}/{name}", "w") as file:
            file.write(text)
def read():
    with open("sub/read") as file:
        return file.read()
calls = {
    "open": lambda: read() != "own",
    "create": lambda: open("sub/new", "w").close(),
    "stat": lambda: os.stat("sub/read").st_size != 3,
    "lstat": lambda: os.lstat("sub/read").st_size != 3,
    "truncate": lambda: os.truncate("sub/cut", 0),
    "mkdir": lambda: os.makedirs("sub/made", exist_ok=True),
    "rename": lambda: open("moved", "w").close() or os.rename("moved", "sub/cut"),
}
print("there")
sys.stdin.readline()
leaked = set()
for name, call in calls.items():
    done = refused = 0
    while min(done, refused) < 100:
        try:
            if call():
                leaked.add(name)
            done += 1
        except OSError:
            refused += 1
print(*leaked or ["none"], "leaked")
"#;

const SWAPPER_SCRIPT: &str = r#"
import ctypes, os, time
os.chdir("/tmp/own")
libc, AT_FDCWD, RENAME_EXCHANGE = ctypes.CDLL(None), -100, 2
print("swapping")
while libc.renameat2(AT_FDCWD, b"sub", AT_FDCWD, b"link", RENAME_EXCHANGE) == 0:
    time.sleep(1e-5)
"#;

/// After single calls, it uses paths while other threads close descriptors or fork, and with a full descriptor table.
const PERMITTED_SCRIPT: &str = r#"
import contextlib, errno, os, resource, socket, sqlite3, struct, sys, threading
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
    sender.send(bytes(1 << 25), socket.MSG_DONTWAIT)
    sender.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 1000))
    lingering, receiver = os.dup2(sender.fileno(), 100), socket.socket(fileno=os.dup2((accepted := server.accept()[0]).fileno(), 101))
    accepted.close()
os.symlink("file", "link")
os.symlink("dir", "dirlink")
print("there")
sys.stdin.readline()
os.umask(0o27)
for call in """os.open('file', os.O_CREAT | os.O_WRONLY | 1 << 30, 0o170666); os.write(3, b'12345'); os.open('link', os.O_RDONLY, 0o7)
        os.open('file', os.O_PATH | os.O_RDWR); os.open('link', os.O_NOFOLLOW); os.open('link', os.O_PATH | os.O_NOFOLLOW)
        os.open('file', os.O_CREAT | os.O_EXCL); os.fstat(os.open('.', os.O_TMPFILE | os.O_RDWR, 0o666)).st_mode
        os.stat('link').st_mode; os.lstat('link').st_mode; os.readlink('link'); os.readlink('file'); os.stat('none')
        os.stat('file/x'); os.access('link', os.X_OK); os.access('link', os.W_OK); os.truncate('link', 2); os.stat('file').st_size
        os.unlink('file/'); os.truncate('file/', 0); os.open('file/.', os.O_TRUNC); os.stat('file/'); os.rename('file', 'none/')
        os.open('none/', os.O_CREAT); os.unlink('link/'); os.open('link', os.O_CREAT | os.O_EXCL); os.lstat('/').st_mode
        os.mkdir('dir/'); os.rmdir('dir/.'); os.lstat('dirlink/').st_mode; os.rmdir('dirlink/'); os.unlink('dirlink/.'); os.rmdir('dir/')
        os.path.realpath('link', strict=True); sqlite3.connect('db').execute('create table t(x)').connection.close()
        os.statvfs('.').f_namemax; os.listxattr('file'); os.mkdir('sub'); os.mkdir('sub'); os.lstat('sub').st_mode
        os.rename('file', 'sub/file'); os.chdir('sub'); os.getcwd(); os.listdir('.'); os.rmdir('../sub'); os.unlink('file')
        os.chdir('..'); os.rmdir('sub'); os.unlink('link'); os.lstat('.').st_nlink; os.stat('/dev/null').st_rdev
        """.replace("\n", ";").split(";")[:-1]:
    try:
        print(call.strip(), eval(call.strip()))
    except OSError as error:
        print(call.strip(), errno.errorcode[error.errno])
def work(name):
    for _ in range(50):
        os.close(os.open(name, os.O_CREAT))
        os.rename(name, name + "~")
        os.unlink(name + "~")
    done.append(name)
done, threads = [], [threading.Thread(target=work, args=[name]) for name in "abcd"]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
print(sorted(done), [os.dup(0) for _ in range(8)])
free = os.dup(0)
os.close(free)
def inspect():
    while done:
        os.stat(".")
inspector = threading.Thread(target=inspect)
inspector.start()
print({os.waitpid(os.fork() or os._exit(os.dup(0) - free), 0)[1] for _ in range(40)})
print({(fd := os.dup(0), os.close(fd)) for _ in range(200)})
done.clear()
inspector.join()
closer = threading.Thread(target=os.close, args=[lingering])
closer.start()
with contextlib.suppress(OSError):
    while os.fstat(lingering):
        pass
while os.stat(".") and receiver.recv(1 << 20):
    pass
closer.join()
resource.setrlimit(resource.RLIMIT_NOFILE, (free, free + 8))
print(os.mkdir("full"), os.rename("db", "full/db"), os.path.isfile("full/db"), resource.getrlimit(resource.RLIMIT_NOFILE))
"#;

/// A program that attempts every operation once per line of input.
struct Prober {
    running: RunningProgram,
    /// Another process of the same user, as a target for signals.
    _other: RunningProgram,
    reports: usize,
    stdin: std::process::ChildStdin,
}

impl Prober {
    fn start(lab: &Lab, profile: &str) -> Prober {
        let home = lab.node(1);
        let homing = homing().unwrap();
        let start =
            "mkdir -p /tmp/own /tmp/others; echo secret >/tmp/others/secret; cd /tmp/own; exec \"$@\"";
        let run = ["-c", start, "sh", &homing.to_string_lossy(), "run", "--confine", profile, "--"];
        let other = home.exec(&Program::new("sleep").args(&["1000"])).unwrap();
        let probe_args = ["python3", "-u", "-c", PROBE_SCRIPT, &other.pid().to_string()];
        let program = Program::new("sh").args(&run).args(&probe_args).user(User::Worker);
        let mut running = home.exec(&program).unwrap();
        let stdin = running.stdin().unwrap();
        Prober { running, _other: other, reports: 0, stdin }
    }

    fn probe(&mut self) -> Value {
        self.reports += 1;
        writeln!(self.stdin).unwrap();
        let count = self.reports;
        let lines = |output: &[u8]| output.iter().filter(|byte| **byte == b'\n').count();
        let result = self.running.wait_for_output(WAIT_TIMEOUT, |output| lines(output) >= count);
        let output = String::from_utf8(self.running.output()).unwrap();
        result.unwrap_or_else(|error| panic!("{error}: {output}"));
        serde_json::from_str(output.lines().nth(count - 1).unwrap()).unwrap()
    }

    fn finish(self) {
        drop(self.stdin);
        let finished = self.running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    }
}

fn assert_outcomes(outcomes: &Value, expected: impl Fn(&str) -> &'static str) {
    let outcomes = outcomes.as_object().unwrap();
    assert!(outcomes.len() > 30);
    let unexpected: Vec<_> =
        outcomes.iter().filter(|(operation, outcome)| *outcome != expected(operation)).collect();
    assert!(unexpected.is_empty(), "unexpected outcomes: {unexpected:?}");
    println!("all {} operations had the expected outcome", outcomes.len());
}

/// Exit code of `homing move` when the migration is refused.
const REFUSED: i32 = 6;

/// The probing script. It loads all modules and creates all paths before it migrates.
const PROBE_SCRIPT: &str = r#"
import ctypes, errno, json, os, signal, socket, sys

libc = ctypes.CDLL(None, use_errno=True)
signal.signal(signal.SIGUSR1, lambda *_: None)
log = os.open('log', os.O_CREAT | os.O_RDWR)
usr = os.open('/usr', os.O_RDONLY)
other = int(sys.argv[1])
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
tcp = socket.socket()
if not os.path.islink('out'):
    os.symlink('../others', 'out')
    os.symlink('../others/new', 'dangling')

def call(*args):
    result = libc.syscall(*args)
    if result < 0:
        raise OSError(ctypes.get_errno(), '')
    return result

def use():
    assert os.pwrite(log, b'line', 0) == 4 and os.pread(log, 4, 0) == b'line' and os.fstat(log).st_size == 4

def make(path):
    os.close(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC))

def look(path):
    os.close(os.open(path, os.O_RDONLY))

def rename():
    make('a')
    os.rename('a', 'b')

def directory():
    os.mkdir('d')
    os.rmdir('d')

def link():
    os.symlink('/', 'l')
    os.unlink('l')

def fork():
    child = os.fork()
    if child == 0:
        try:
            look('/tmp/others/secret')
            os._exit(0)
        except OSError as error:
            os._exit(error.errno)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert code == (errno.EACCES if away else 0), code

def execute():
    child = os.fork()
    if child == 0:
        try:
            os.execv('/bin/true', ['true'])
        except OSError as error:
            os._exit(error.errno)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if code:
        raise OSError(code, '')

def connect_open():
    code = tcp.connect_ex(('127.0.0.1', 9))
    if code != errno.ECONNREFUSED:
        raise OSError(code, '')

def connect():
    with socket.socket(socket.AF_UNIX) as other:
        other.connect('/run/homing/agent.sock')

tries = {
    'use what is open': use,
    'create': lambda: make('new'),
    'rename': rename,
    'mkdir': directory,
    'unlink': lambda: (make('u'), os.unlink('u')),
    'read system': lambda: look('/etc/passwd'),
    'signal itself': lambda: os.kill(os.getpid(), signal.SIGUSR1),
    'fork': fork,
    'memfd': lambda: os.close(os.memfd_create('m')),
    'null': lambda: make('/dev/null'),
    'signal other': lambda: os.kill(other, 0),
    'pidfd': lambda: os.close(os.pidfd_open(other)),
    'limit other': lambda: call(302, other, 7, None, ctypes.create_string_buffer(16)),
    'semaphore': lambda: call(64, 0, 1, 0o600),
    'chmod open': lambda: os.fchmod(log, 0o600),
    'send to': lambda: udp.sendto(b'x', ('127.0.0.1', 9)),
    'read other': lambda: look('/tmp/others/secret'),
    'read by dots': lambda: look('../others/secret'),
    'read by link': lambda: look('out/secret'),
    'create by link': lambda: make('out/new'),
    'create by root': lambda: make('/proc/self/root/tmp/others/new'),
    'create by descriptor': lambda: os.close(os.open('../tmp/others/new', os.O_CREAT | os.O_WRONLY, dir_fd=usr)),
    'own memory': lambda: os.close(os.open('/proc/self/mem', os.O_RDWR)),
    'truncate other': lambda: os.truncate('/tmp/others/secret', 7),
    'stat other': lambda: os.stat('/tmp/others/secret'),
    'list other': lambda: os.listdir('/tmp/others'),
    'change to other': lambda: (os.chdir('/tmp/others'), os.chdir('/tmp/own')),
    'symlink': link,
    'link': lambda: (os.link('log', 'hard'), os.unlink('hard')),
    'rename link': lambda: (os.rename('out', 'o'), os.rename('o', 'out')),
    'mkfifo': lambda: (os.mkfifo('p'), os.unlink('p')),
    'chmod': lambda: os.chmod('log', 0o600),
    'exec': execute,
    'connect': connect,
    'connect open': connect_open,
    'create by dangling link': lambda: make('dangling'),
}

away = False
for line in sys.stdin:
    outcome = {}
    for what, attempt in tries.items():
        try:
            attempt()
            outcome[what] = 'ok'
        except OSError as error:
            outcome[what] = errno.errorcode.get(error.errno, error.errno)
    print(json.dumps(outcome))
    away = True
"#;
