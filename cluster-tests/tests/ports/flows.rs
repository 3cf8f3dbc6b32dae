//! Tests of `homing flows`, which shows which processes communicate.

use cluster_tests::screen::Screen;
use cluster_tests::support::wait_for;
use serde_json::Value;

use crate::ports::helpers::{await_output, await_port, lab, move_to, output, start};

pub(crate) fn flows_of_every_kind_are_shown() {
    let lab = lab(2);
    let (one, other) = (lab.node(1), lab.node(2));
    let _server = start(
        one,
        "exec homing run -- redis-server --protected-mode no --save '' --unixsocket $P/n1/worker/cache",
    );
    await_port(other, "n1/worker/cache");
    let ping = "exec homing run -- redis-cli -r -1 -i 0.05";
    let _by_tcp = start(other, &format!("{ping} -h {} ping", one.address()));
    let [_near, far] = [one, other].map(|node| start(node, &format!("{ping} -s $P/n1/worker/cache ping")));
    let _pipeline = start(one, "exec homing run -- sh -c 'sleep 1000 | cat'");
    let pair = "import os, socket; end = socket.socketpair()[os.fork() == 0]; end.recv(1)";
    let _pair = start(one, &format!("exec homing run -- python3 -c '{pair}'"));
    let ticker = start(one, &format!("exec homing run -- python3 -c '{TICKER}'"));
    output(one, "homing port queue frames --hold 3 --keep");
    await_port(other, "n1/worker/frames");
    output(other, "seq 2 | homing port send n1/worker/frames --lines");
    await_output(&ticker, "ready");
    move_to(one, &ticker, "n2");
    await_output(&far, "PONG");
    move_to(other, &far, "n1");
    let expected = [
        "redis-cli@n1 redis-cli@n2 calls true Some(true) through_home",
        "redis-cli@n1 redis-server@n1 n1/worker/cache false None local",
        "redis-cli@n1 redis-server@n1 n1/worker/cache true Some(true) through_home",
        "redis-cli@n2 redis-server@n1 tcp true Some(true) direct",
        "python3@n1 python3@n1 unix false None local",
        "sleep@n1 cat@n1 pipe false None local",
        "python3@n2 python3@n1 calls true Some(true) through_home",
        "python3@n2 wc@n1 pipe true Some(true) through_home",
    ];
    wait_for("all flows to be listed", || {
        let listed: Value = serde_json::from_str(&output(other, "homing flows --json")).unwrap();
        assert_eq!(listed["v"], 1);
        let flows: Vec<String> = listed["flows"].as_array().unwrap().iter().map(summary).collect();
        println!("{flows:?}");
        let ports: Vec<String> = listed["ports"].as_array().unwrap().iter().map(port_summary).collect();
        let traffic = listed["traffic"].as_array().unwrap();
        println!("{ports:?} {traffic:?}");
        let is_busy = |pair: &Value, kind: &str| pair[kind].as_f64().unwrap() > 0.0;
        flows.len() == expected.len()
            && flows.iter().all(|flow| expected.contains(&&**flow))
            && ports == ["cache stream 2 null/null", "frames queue 0 2/3"]
            && traffic.len() == 2
            && traffic
                .iter()
                .all(|pair| is_busy(pair, "calls_bytes_per_s") && is_busy(pair, "ports_bytes_per_s"))
    });
    output(one, "homing port rm frames");
    let screen = Screen::on_node(other);
    screen.resize(200, 50);
    screen.type_line("/tmp/homing top");
    screen.wait_for("a local pipeline", |frame| frame.has(&["sleep @n1 ..local..> cat @n1"]));
}

fn summary(flow: &Value) -> String {
    let [from, to] = ["from", "to"].map(|end| format!("{}@{}", flow[end]["command"], flow[end]["at"]));
    let is_busy = flow["bytes_per_s"].as_f64().map(|rate| rate > 0.0);
    format!("{from} {to} {} {} {is_busy:?} {}", flow["by"], flow["crosses_nodes"], flow["path"])
        .replace('"', "")
}

fn port_summary(port: &Value) -> String {
    let queue = format!("{}/{}", port["queue"]["depth"], port["queue"]["capacity"]);
    format!("{} {} {} {queue}", port["name"], port["kind"], port["clients"]).replace('"', "")
}

/// Writes to a pipe whose reader stays at home.
const TICKER: &str = r#"
import subprocess, time
reader = subprocess.Popen(["wc", "-c"], stdin=subprocess.PIPE, bufsize=0)
print("ready", flush=True)
while reader.stdin.write(b"tick"): time.sleep(0.1)
"#;
