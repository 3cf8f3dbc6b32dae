//! Tests that a user can neither read the secrets of the agent or of another user, nor block their work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, User, homing, resume, suspend};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, location_and_state, wait_for};

use crate::jobs::admin::homing_at;
use crate::jobs::session::{UserSession, start_at};

pub(crate) fn a_job_inherits_no_secret_or_privilege_from_the_agent(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let node = session.node();
    node.kill_agent();
    session.write("/tmp/unusual.pl", START_IN_UNUSUAL_STATE);
    session.write("/tmp/show.pl", SHOW_STATE);
    let start = "setsid perl /tmp/unusual.pl setpriv --inh-caps +chown --ambient-caps +chown --securebits +no_setuid_fixup \
                 \"$0\" agent --no-balance </dev/null >/dev/null 2>&1 &";
    node.run(&["sh", "-c", start, &homing().unwrap().to_string_lossy()]).unwrap();
    wait_for("the agent to start", || session.homing("nodes").code == 0);
    for user in User::UNPRIVILEGED {
        let session = session.for_user(user);
        let job = session.submit("-- perl /tmp/show.pl");
        assert_eq!(session.wait(&job), 0);
        let expected = "keys 0 0 1, sets 0 0 0 0 0, personality 0, slack 50000, classes 0 0, oom 1";
        assert_eq!(session.homing_ok(&format!("logs {job}")), expected);
    }
}

/// Changes whatever this machine permits, and executes its arguments.
const START_IN_UNUSUAL_STATE: &str = r#"
use POSIX;
syscall 250, 1, 0;
syscall 248, my $type = 'user', my $name = 'agent', my $secret = 'secret', 6, -3;
syscall 135, 0x40000;
syscall 157, 29, 7, 0, 0, 0;
syscall 251, 1, 0, 1 << 13;
sigprocmask SIG_BLOCK, POSIX::SigSet->new(SIGURG);
$SIG{HUP} = 'IGNORE';
system "echo -500 >/proc/$$/oom_score_adj";
exec @ARGV;
"#;

/// Looks for the agent's key and for that of an earlier job, and then adds one.
const SHOW_STATE: &str = r#"
sub has_key { syscall(250, 10, -3, my $type = 'user', my $name = $_[0], 0) > 0 ? 1 : 0 }
my @keys = (has_key('agent'), has_key('job'));
my $added = syscall 248, my $type = 'user', my $name = 'job', my $secret = 'secret', 6, -3;
push @keys, has_key('job') || $added < 0 && ($!{EPERM} || $!{ENOSYS}) ? 1 : 0;
my %status = `cat /proc/$$/status` =~ /^(\w+):\s*(.*)/mg;
$status{SigIgn} = hex($status{SigIgn}) & 1;
my @sets = map { hex $status{$_} } qw(CapInh CapEff CapAmb SigBlk SigIgn);
printf "keys @keys, sets @sets, personality %d, slack %d, classes %d %d, oom %d\n", syscall(135, 0xffffffff),
    syscall(157, 30), syscall(145, 0), syscall(252, 1, 0) >> 13 == 1, `cat /proc/$$/oom_score_adj` >= 0;
"#;

pub(crate) fn a_time_limit_holds_while_the_output_pipe_is_locked(backend: Backend) {
    let session = UserSession::new(backend, 1);
    // The second call takes the lock before the parent has read the byte of the first.
    let script = "socketpair my $in, my $out, 1, 1, 0; syswrite $out, 'x'; syscall 275, fileno $in, 0, 1, 0, 9, 0 while 1";
    session.write("splice.pl", script);
    let job = session.submit("--cpus 0 --time-limit 2s --array 1-8 -- perl splice.pl");
    assert_eq!(session.wait(&job), 124);
    (1..=8).for_each(|task| assert_eq!(session.homing_ok(&format!("logs {job}_{task}")), "x"));
}

pub(crate) fn a_stopped_file_server_affects_only_its_users(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let (colleague, root) = (session.for_user(User::Colleague), session.for_user(User::Root));
    session.write("/tmp/server.py", include_str!("../../programs/file_server.py"));
    session.write("hide.py", MAP_FILE_OVER_ARGUMENTS);
    let server = session.start_as(User::Root, "python3 /tmp/server.py /bin/dash /tmp/served");
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"mounted\n").unwrap();
    let programs = [
        session.start_homing(&format!("run -- python3 hide.py {}", "x".repeat(20_000))),
        session.start_homing("run -- /tmp/served -c 'echo up; read line; echo $line'"),
    ];
    programs
        .iter()
        .for_each(|program| program.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap());
    let gate = session.submit("--cpus 0 -- sleep 300");
    let limited = ["-- /tmp/served", "--stdin /tmp/served -- cat", "-- cat /tmp/served"]
        .map(|line| session.submit(&format!("--cpus 0 --time-limit 1s --after-any {gate} {line}")));
    suspend(server.outer_pid());
    session.homing_ok(&format!("cancel {gate}"));
    let stopped_at = Instant::now();
    let pid = programs[1].pid();
    let _blocked =
        ["why {}", "move {} n2"].map(|line| session.start_homing(&line.replace("{}", &pid.to_string())));
    loop {
        assert!(session.homing_ok("ps").contains("python3") && root.homing_ok("ps --all").contains("served"));
        assert_eq!(colleague.wait(&colleague.submit("--mem-limit 100M -- true")), 0);
        let other = colleague.start_homing("run -- sh -c 'echo up; read marker'");
        other.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
        assert!(colleague.homing_ok("ps --json").contains("read marker"));
        for line in ["move {} n2", "why {}", "flows", "move {} home"] {
            colleague.homing_ok(&line.replace("{}", &other.pid().to_string()));
        }
        let (_, nodes) = homing_at(session.lab.node(2), User::Colleague, "nodes --json");
        let nodes: serde_json::Value = serde_json::from_str(&nodes).unwrap();
        assert!(nodes["nodes"].as_array().unwrap().iter().all(|node| node["state"] == "ok"), "{nodes}");
        if !is_full() || stopped_at.elapsed() > Duration::from_secs(60) {
            break;
        }
    }
    assert_eq!(limited.map(|job| session.wait(&job)), [124; 3]);
    resume(server.outer_pid());
    for program in programs {
        assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 0, "{}", session.logs());
    }
}

/// Makes a page of its arguments one that only the file server can supply.
const MAP_FILE_OVER_ARGUMENTS: &str = r"
import ctypes, os, sys
page = int(open('/proc/self/stat').read().split()[47]) // 4096 * 4096 + 8192
arguments = [9, page, 4096, 1, 0x12, os.open('/tmp/served', os.O_RDONLY), 4 << 20]
ctypes.CDLL(None).syscall(*map(ctypes.c_long, arguments))
print('up', flush=True)
sys.stdin.read()
";

pub(crate) fn no_verb_shows_private_text_to_another_user(backend: Backend) {
    let session = UserSession::new(backend, 2);
    session.write("lines", "TOKEN=SECRET sleep 300\n>SECRET.out sleep 300\n'x SECRET'\n");
    session.write("maps.py", MAP_SHARED_FILE);
    let batch = session.submit("--cpus 0 --batch lines");
    let gate = session.submit("--cpus 0 -- sleep 300");
    let failed = session.submit(&format!("--cpus 0 --after-any {gate} --stdin /SECRET -- cat"));
    let dependent = session.submit(&format!("--cpus 0 --after {failed} -- echo SECRET"));
    session.homing_ok(&format!("cancel {gate}"));
    let stuck = session.submit("--cpus 0 --env KEY=SECRET -- python3 maps.py SECRET");
    let moved = session.start_homing("run -- sh -c 'echo up; read line' SECRET");
    moved.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
    session.homing_ok(&format!("move {} n2", moved.pid()));
    wait_for("the file to be mapped", || session.homing(&format!("logs {stuck}")).text() == "up");
    session.wait_for_state(&stuck, "running");
    let pid = session.job_json(&stuck)["pid"].clone();
    assert!(session.homing_fails(6, &format!("move {pid} n2")).contains("SECRET"));
    assert_ne!(session.wait(&dependent), 0);
    for line in ["events", "jobs", "ps --json"] {
        assert!(session.homing_ok(line).contains("SECRET"), "`{line}` should show the owner's own text");
    }
    let guest = session.lab.node(2);
    wait_for("the refusal to reach n2", || {
        homing_at(guest, User::Colleague, "events").1.contains("cannot move")
    });

    let listings = [
        "ps",
        "ps --all",
        "jobs --all",
        "jobs --all --usage",
        "events",
        "flows",
        "nodes",
        "queue show",
        "usage",
    ];
    let mut lines: Vec<String> = listings.map(String::from).into();
    for job in [&batch, &format!("{batch}_2"), &failed, &dependent, &stuck] {
        lines.extend(["jobs", "logs", "rerun"].map(|verb| format!("{verb} {job}")));
    }
    lines.extend([
        format!("wait {failed} {dependent} {batch}_2"),
        format!("why n1/{pid}"),
        format!("why n1/{}", moved.pid()),
    ]);
    let lines =
        lines.iter().flat_map(|line| [line.clone(), format!("{line} --json")]).chain(["metrics".into()]);
    for line in lines {
        for node in session.lab.nodes() {
            let (_, text) = homing_at(node, User::Colleague, &line);
            assert!(!text.contains("SECRET"), "`{line}` at {}: {text}", node.name());
        }
    }
    let at_guest = start_at(guest, User::Colleague, "ps -eww -o args").finish(WAIT_TIMEOUT).unwrap().text();
    assert!(at_guest.contains("[sh]") && !at_guest.contains("SECRET"), "{at_guest}");
    session.homing_ok(&format!("move {} home", moved.pid()));
    assert!(session.read_file(&format!("/proc/{}/cmdline", moved.pid())).ends_with("line\0SECRET\0"));
}

const MAP_SHARED_FILE: &str = r"
import mmap, sys, time
file = open(sys.argv[1] + '.data', 'w+b')
file.truncate(4096)
memory = mmap.mmap(file.fileno(), 0)
print('up', flush=True)
time.sleep(300)
";

pub(crate) fn a_process_that_its_user_may_not_trace_stays_at_home(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_untrusted_cluster(&[]).unwrap();
    let session = UserSession { lab: Arc::new(lab), user: User::Worker };
    session.node().run(&["mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/tmp/bin"]).unwrap();
    for (mode, name) in [("4755", "/tmp/bin/setuid"), ("711", "/tmp/bin/unreadable")] {
        session.node().run(&["install", "-m", mode, "/usr/bin/perl", name]).unwrap();
    }
    session.write("drop.pl", "$| = 1; syscall 117, (0 + $<) x 3; print qq(up\\n); <STDIN>");
    let run = format!("{} run --", homing().unwrap().display());
    for (start, program, code) in
        [("", "setuid", 4), (&run, "setuid", 4), ("", "unreadable", 4), (&run, "unreadable", 0)]
    {
        let running = session.start_as(session.user, &format!("{start} /tmp/bin/{program} -T drop.pl"));
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
        let (result, text) =
            homing_at(session.lab.node(2), session.user, &format!("move n1/{} n2", running.pid()));
        assert!(
            result == code && text.contains("hides its memory") == (code == 4),
            "{start} {program}: {text}"
        );
        assert_eq!(
            location_and_state(&session.lab, running.pid()).unwrap().0,
            if code == 0 { "n2" } else { "n1" }
        );
    }
}
