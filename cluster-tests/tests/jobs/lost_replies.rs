//! After its restart, an agent must not report an existing job as missing or refused. Its user would submit it again.

use cluster_tests::lab::{Backend, LabNode, homing};
use cluster_tests::support::wait_for;

use crate::jobs::session::UserSession;

/// The job's own name makes its dependency ambiguous when the request is checked again.
pub(crate) fn a_submission_whose_reply_is_lost_reports_its_job(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let first = session.submit("--cpus 0 --job-name step -- sleep infinity");
    session.write("proxy.py", PROXY);
    let submit = format!("{} submit --job-name step --after step -- true", homing().unwrap().display());
    let retried = session.run_as(session.user, &format!("python3 proxy.py {submit}"));
    let second = first.parse::<u64>().unwrap() + 1;
    assert_eq!((retried.code, retried.text()), (0, format!("dropped\n{second}")), "{retried:?}");
    session.homing_fails(3, &format!("jobs {}", second + 1));
}

/// The second copy is refused for its ambiguous dependency. The first one is late, and would pass.
pub(crate) fn a_resent_submission_that_is_refused_is_never_queued(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let jobs = [(); 2].map(|()| session.submit("--hold --job-name step -- true"));
    session.write("proxy.py", DELAYING_PROXY);
    let line = format!("python3 proxy.py {} {}", homing().unwrap().display(), jobs[1]);
    let finished = session.run_as(session.user, &line);
    assert_eq!((finished.code, finished.text().as_str()), (0, "2"), "{finished:?}");
    session.homing_fails(3, &format!("jobs {}", jobs[1].parse::<u64>().unwrap() + 1));
}

pub(crate) fn an_agent_that_starts_without_a_quorum_denies_no_job(backend: Backend) {
    let session = UserSession::with_raft_servers(backend, 3);
    let known = session.submit("--cpus 0 -- sleep infinity");
    session.wait_for_state(&known, "running");
    session.node().kill_agent();
    let others = &session.lab.nodes()[1..];
    let mut unknown = String::new();
    // An election can take longer than a command waits.
    wait_for("the other servers to accept a job", || {
        unknown = others[0].homing(&["submit", "--", "true"]).unwrap().text();
        !unknown.is_empty()
    });
    others.iter().for_each(LabNode::kill_agent);
    session.node().start_agent().unwrap();
    for (code, line) in [(5, "wait"), (5, "cancel"), (1, "slurm squeue -j"), (1, "slurm scancel")] {
        let stderr = session.homing_fails(code, &format!("{line} {unknown}"));
        assert!(stderr.contains("may lack jobs"), "{line}: {stderr}");
    }
    assert!(session.homing_fails(1, "slurm squeue").contains("may lack jobs"));
    assert!(session.homing_ok(&format!("slurm squeue -j {known}")).contains("sleep"));
    assert!(session.homing_ok("jobs").contains("sleep"));
}

/// Runs a command through a socket that drops the connection once, in place of the reply to a submission.
const PROXY: &str = r#"
import os, select, socket, subprocess, sys, threading
listener = socket.socket(socket.AF_UNIX)
listener.bind("proxy.sock")
listener.listen()
def serve():
    may_drop = True
    while True:
        with listener.accept()[0] as client, socket.socket(socket.AF_UNIX) as agent:
            agent.connect("/run/homing/agent.sock")
            requests = b""
            while data := (source := select.select([client, agent], [], [])[0][0]).recv(65536):
                if source is client:
                    requests += data
                    agent.sendall(data)
                elif may_drop and b"step" in requests:
                    print("dropped", flush=True)
                    may_drop = False
                    break
                else:
                    client.sendall(data)
threading.Thread(target=serve, daemon=True).start()
sys.exit(subprocess.call(sys.argv[1:], env={**os.environ, "HOMING_SOCKET": os.path.abspath("proxy.sock")}))
"#;

/// Submits through a socket that drops the first connection, and delivers its request after the command has exited.
const DELAYING_PROXY: &str = r#"
import os, select, socket, subprocess, sys, threading
homing, namesake = sys.argv[1:]
listener = socket.socket(socket.AF_UNIX)
listener.bind("proxy.sock")
listener.listen()
delayed = []
def serve():
    while True:
        with listener.accept()[0] as client:
            agent = socket.socket(socket.AF_UNIX)
            agent.connect("/run/homing/agent.sock")
            while data := (source := select.select([client, agent], [], [])[0][0]).recv(1 << 20):
                if source is client and b"step" in data and not delayed:
                    delayed.extend([agent, data])
                    break
                (agent if source is client else client).sendall(data)
threading.Thread(target=serve, daemon=True).start()
print(subprocess.call([homing, "--socket", os.path.abspath("proxy.sock"), "submit", "--after", "step", "true"]))
subprocess.check_call([homing, "cancel", namesake])
agent, request = delayed
agent.sendall(request)
assert agent.recv(1)
"#;
