//! Tests of `homing flows`, which shows which processes communicate.

use cluster_tests::support::wait_for;
use serde_json::Value;

use crate::helpers::{await_output, await_port, lab, move_to, output, start};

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
    await_output(&far, "PONG");
    move_to(other, &far, "n1");
    let expected = [
        "redis-cli@n1 redis-cli@n2 calls true Some(true)",
        "redis-cli@n1 redis-server@n1 n1/worker/cache false None",
        "redis-cli@n1 redis-server@n1 n1/worker/cache true Some(true)",
        "redis-cli@n2 redis-server@n1 tcp true Some(true)",
        "python3@n1 python3@n1 unix false None",
        "sleep@n1 cat@n1 pipe false None",
    ];
    wait_for("all flows to be listed", || {
        let listed: Value = serde_json::from_str(&output(other, "homing flows --json")).unwrap();
        assert_eq!(listed["v"], 1);
        let flows: Vec<String> = listed["flows"].as_array().unwrap().iter().map(summary).collect();
        println!("{flows:?}");
        flows.len() == expected.len() && flows.iter().all(|flow| expected.contains(&&**flow))
    });
    output(other, "tmux new -d -x 200 -y 50 homing top");
    wait_for("the pipeline on the dashboard", || {
        output(other, "tmux capture-pane -p")
            .lines()
            .any(|line| line.contains("sleep n1/") && line.contains("cat n1/"))
    });
}

fn summary(flow: &Value) -> String {
    let [from, to] = ["from", "to"].map(|end| format!("{}@{}", flow[end]["command"], flow[end]["at"]));
    let is_busy = flow["bytes_per_s"].as_f64().map(|rate| rate > 0.0);
    format!("{from} {to} {} {} {is_busy:?}", flow["by"], flow["crosses_nodes"]).replace('"', "")
}
