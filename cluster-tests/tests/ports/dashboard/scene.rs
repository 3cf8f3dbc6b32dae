//! A cluster with work for the dashboard to show. Its programs need little CPU time.

use cluster_tests::lab::{Backend, Lab, RunningProgram};
use cluster_tests::support::{WAIT_TIMEOUT, migrate};

use crate::ports::helpers::{await_output, await_port, move_to, output, start, with_clients};

/// How the dashboard shows the pipeline, around its two rates.
pub(super) const PIPELINE: [&str; 3] = ["python3 @n2 ", "> gzip @n3 ", "> sha256sum @n4"];

/// The error message of the failed task.
pub(super) const FAILURE: &str = "frame 2: sea.png not found";

/// Four nodes with a pipeline over three of them, a redis server with three clients, and an array with a failed task.
pub(super) struct Scene {
    /// A program of n1 that is still at home.
    pub(super) simulation: RunningProgram,
    /// The job number of the array.
    pub(super) array: String,
    _programs: Vec<RunningProgram>,
    pub(super) lab: Lab,
}

impl Scene {
    pub(super) fn start() -> Scene {
        let lab = Lab::new(Backend::Namespaces, 4).unwrap();
        // Each node counts only its own programs, and nothing migrates unless the test asks for it.
        lab.start_balancing(&["--no-balance", "--part", "--cpus", "1"]).unwrap();
        let lab = with_clients(lab);
        for node in lab.nodes() {
            node.write_file("/tmp/simulate.py", SIMULATE.as_bytes()).unwrap();
            node.write_file("/tmp/sensor.py", SENSOR.as_bytes()).unwrap();
        }
        let render = "test $HOMING_TASK != 2 || { echo frame $HOMING_TASK: sea.png not found >&2; exit 1; }";
        let array = submit(&lab, &format!("--name render --array 0-3 -- sh -c '{render}'"));
        let simulation = start(lab.node(1), "cd /tmp; exec homing run -- python3 simulate.py --load 0.01");
        let mut programs = start_redis(&lab);
        programs.push(start_pipeline(&lab));
        await_output(&simulation, "ready");
        Scene { simulation, array, _programs: programs, lab }
    }

    /// Submits a job at n1 and returns its number.
    pub(super) fn submit(&self, arguments: &str) -> String {
        submit(&self.lab, arguments)
    }
}

fn submit(lab: &Lab, arguments: &str) -> String {
    output(lab.node(1), &format!("homing submit --quiet --cpus 0 {arguments}"))
}

fn start_pipeline(lab: &Lab) -> RunningProgram {
    let shell =
        start(lab.node(1), "cd /tmp; exec homing run -- sh -c 'python3 sensor.py | gzip -1 | sha256sum'");
    await_output(&shell, "ready");
    for (stage, node) in [("python3", "n2"), ("gzip", "n3"), ("sha256sum", "n4")] {
        migrate(lab, shell.child(stage, WAIT_TIMEOUT).unwrap().pid, node);
    }
    shell
}

/// Starts a server at n2 with a client by TCP at n3, and two by its port: one beside it, and one of n4 that runs at n1.
fn start_redis(lab: &Lab) -> Vec<RunningProgram> {
    let socket = "$P/n2/worker/cache";
    let server = start(
        lab.node(2),
        &format!("exec homing run -- redis-server --protected-mode no --save '' --unixsocket {socket}"),
    );
    await_port(lab.node(4), "n2/worker/cache");
    let client = |number: usize, address: &str| {
        let client =
            start(lab.node(number), &format!("exec homing run -- redis-cli -r -1 -i 0.05 {address} ping"));
        await_output(&client, "PONG");
        client
    };
    let by_tcp = client(3, &format!("-h {}", lab.node(2).address()));
    let [near, far] = [2, 4].map(|number| client(number, &format!("-s {socket}")));
    move_to(lab.node(4), &far, "n1");
    vec![by_tcp, near, far, server]
}

/// Keeps the part of a core busy that its last argument gives.
const SIMULATE: &str = r#"
import sys, time
load = float(sys.argv[-1])
print("ready", flush=True)
while True:
    end = time.monotonic() + 0.2 * load
    while time.monotonic() < end: sum(range(1000))
    time.sleep(0.2 * (1 - load))
"#;

/// Writes data that cannot be compressed, often enough for a direct channel.
const SENSOR: &str = r#"
import random, sys, time
print("ready", file=sys.stderr, flush=True)
while sys.stdout.buffer.write(random.randbytes(16384)): time.sleep(0.02)
"#;
