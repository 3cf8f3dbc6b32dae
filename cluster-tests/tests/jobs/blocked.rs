//! Programs that wait for a stopped file server or a locked pipe.

use std::io::Write;
use std::time::{Duration, Instant};

use cluster_tests::lab::{
    Backend, Lab, LabNode, Program, RunningProgram, User, is_suspended, resume, turn_off_recovery,
};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, location_and_state, migrate, restart_agents, wait_for};
use machine::procfs;

/// The process is no deputy while its guest starts the program.
pub(crate) fn a_process_is_listed_as_away_during_an_exec() {
    turn_off_recovery();
    let lab = cluster(Backend::Namespaces, 2);
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "guest.new program:stop")]);
    let script = "echo up; read line; exec cat";
    let mut running = lab.node(1).exec(&Program::new("sh").args(&["-c", script])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
    migrate(&lab, running.pid(), "n2");
    let (warden, mut input) = (lab.node(2).guest_wardens()[0], running.stdin().unwrap());
    writeln!(input).unwrap();
    wait_for("the guest's warden to stop", || is_suspended(warden));
    // Only a status from after the stop can report the silence.
    wait_for("the guest's silence in the listing", || {
        assert_eq!(location_and_state(&lab, running.pid()).unwrap().0, "n2");
        lab.node(1).homing(&["ps"]).unwrap().text().contains("silent for")
    });
    resume(warden);
    writeln!(input, "done").unwrap();
    drop(input);
    assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().text(), "up\ndone");
}

/// Each program blocks its home warden's event loop, and afterwards continues at the guest.
pub(crate) fn a_family_waits_for_a_file_server_or_pipe_beyond_its_lease(backend: Backend) {
    let lab = cluster(backend, 2);
    restart_agents(&lab, 1..=1, &["--lease", "5"], &[]);
    let home = lab.node(1);
    let server = start_file_server(home);
    let mut programs = ["touch_mapping", "map_file", "lock_pipe", "execute"].map(|role| {
        let program =
            Program::new("python3").args(&["-Suc", include_str!("../../programs/blocked.py"), role]);
        let mut running = home.exec(&program.user(User::Worker)).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\n").unwrap();
        migrate(&lab, running.pid(), "n2");
        (role, running.stdin().unwrap(), running)
    });
    signal(home, &server, "-STOP");
    programs.iter_mut().for_each(|(_, input, _)| writeln!(input).unwrap());
    // In `execve` only the deputy waits.
    let wardens: Vec<u32> =
        programs[..3].iter().map(|(.., running)| procfs::tracer(running.outer_pid()).unwrap()).collect();
    let (mut last, mut changed_at) = (Vec::new(), Instant::now());
    wait_for("the wardens' event loops to stay blocked", || {
        let now: Vec<_> = wardens.iter().map(|pid| procfs::schedstat(pid).unwrap()).collect();
        if now != last {
            (last, changed_at) = (now, Instant::now());
        }
        changed_at.elapsed() > OUTAGE
    });
    signal(home, &server, "-CONT");
    home.run(&["sh", "-c", "echo >/tmp/unlock"]).unwrap();
    for (role, input, running) in programs {
        let continued = running.wait_for_output(WAIT_TIMEOUT, |output| output == b"up\ndone\n");
        assert!(continued.is_ok(), "{role}: {}{}", running.stderr_so_far(), home.logs());
        assert_eq!(location_and_state(&lab, running.pid()).unwrap().0, "n2", "{role}");
        migrate(&lab, running.pid(), "home");
        drop(input);
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0, "{role}");
    }
}

/// Some kernels lock a process's files in `/proc` while its `execve` closes a file.
pub(crate) fn an_execve_that_waits_for_a_file_server_does_not_block_the_agent(backend: Backend) {
    let lab = Lab::mixed(&[backend, Backend::Namespaces]).unwrap();
    lab.start_balancing(&[]).unwrap();
    let node = lab.node(1);
    let server = start_file_server(node);
    let script =
        "open my $file, '/tmp/served' or die; syswrite STDOUT, 'up'; <STDIN>; fork; exec '/bin/true'";
    let mut program = node.start_homing_as(User::Worker, &["run", "--", "perl", "-e", script]).unwrap();
    program.wait_for_output(WAIT_TIMEOUT, |output| output == b"up").unwrap();
    let pid = program.pid().to_string();
    assert_eq!(node.homing(&["pin", &pid]).unwrap().code, 0);
    wait_for("the agent to poll the program", || node.homing(&["ps"]).unwrap().text().contains("perl"));
    signal(node, &server, "-STOP");
    drop(program.stdin());
    // The agent polls and scans processes several times before this job's limit.
    let job = node.start_homing_as(
        User::Colleague,
        &["submit", "--cpus", "0", "--time-limit", "3s", "--", "sleep", "300"],
    );
    let job = job.unwrap().finish(WAIT_TIMEOUT).unwrap().text();
    assert_eq!(node.homing(&["wait", &job]).unwrap().code, 124);
    assert!(location_and_state(&lab, program.pid()).is_some());
    // A new agent has certainly not polled the program before its `execve`.
    node.kill_agent();
    node.spawn_agent(&[], &[]).unwrap();
    assert!(
        location_and_state(&lab, program.pid()).is_some(),
        "the restarted agent does not list the program"
    );
    assert!(!program.has_exited().unwrap());
    signal(node, &server, "-CONT");
    assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// Serves a copy of dash at `/tmp/served`.
fn start_file_server(node: &LabNode) -> RunningProgram {
    let arguments = ["-Sc", include_str!("../../programs/file_server.py"), "/bin/dash", "/tmp/served"];
    let server = node.exec(&Program::new("python3").args(&arguments).user(User::Root)).unwrap();
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"mounted\n").unwrap();
    server
}

fn signal(node: &LabNode, program: &RunningProgram, name: &str) {
    node.run(&["kill", name, &program.pid().to_string()]).unwrap();
}

/// Longer than two leases, and than the timeout for a step of a migration.
const OUTAGE: Duration = Duration::from_secs(11);
