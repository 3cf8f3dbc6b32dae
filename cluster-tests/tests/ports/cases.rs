//! Runs the test cases of `programs/ports` in each placement, and the example programs.

use std::fs;
use std::io::Write;

use cluster_tests::lab::{Lab, RunningProgram};
use cluster_tests::support::{Rng, WAIT_TIMEOUT, home_return_reasons, is_full, wait_for};

use crate::ports::helpers::{
    await_output, await_port, finish, for_both, lab, move_to, output, output_text, own, source_path, start,
};

/// The homes of the server, the client and the third process, and the guests that the first two migrate to.
struct Placement {
    name: &'static str,
    homes: [usize; 3],
    away: [Option<&'static str>; 2],
}

/// Returns the file and name of every case.
pub(crate) fn all() -> Vec<(&'static str, String)> {
    let cases_in_file = |file| {
        let text =
            fs::read_to_string(source_path(&format!("cluster-tests/programs/ports/{file}.py"))).unwrap();
        text.lines()
            .filter_map(|line| Some((file, line.strip_prefix("class ")?.strip_suffix(':')?.to_owned())))
            .collect::<Vec<_>>()
    };
    ["sockets", "rights", "queues"].into_iter().flat_map(cases_in_file).collect()
}

/// Runs one case of a file in each placement, or all of its cases in two placements if `case` is empty.
pub(crate) fn run_cases(file: &str, case: &str) {
    let lab = lab(3);
    for_both(|user| {
        for queue in
            ["none --hold 0", "three --hold 3", "small --memory 64K"].iter().filter(|_| file == "queues")
        {
            output(lab.node(1), &format!("homing port queue {queue} --keep"));
        }
        for placement in
            PLACEMENTS[if case.is_empty() { 2..4 } else { 0..PLACEMENTS.len() }].iter().skip(user).step_by(2)
        {
            run_with_placement(&lab, (file, case), placement);
        }
    });
    assert_eq!(home_return_reasons(&lab), [""; 0]);
    // A relay that had leaked a connection or a passed descriptor would keep running.
    for_both(|_| lab.nodes().iter().for_each(|node| drop(output(node, "rm -f $P/home/$USER/*"))));
    wait_for("the relays to exit", || lab.nodes().iter().all(|node| node.relay_pid().is_none()));
}

/// These cases use pipes and rely on the order of different connections, so both programs have the same home.
pub(crate) fn direct_channels_behave_like_kernel_pipes_and_sockets() {
    let lab = lab(3);
    let placements = [
        ("native", [None, None]),
        ("two-guests", [Some("n2"), Some("n3")]),
        (CONSTANT_MIGRATION, [Some("n2"), Some("n3")]),
        ("one-guest", [Some("n2"), Some("n2")]),
    ];
    for_both(|user| {
        for &(name, away) in placements[if is_full() { 0..4 } else { 1..3 }].iter().skip(user).step_by(2) {
            run_with_placement(&lab, ("ways", ""), &Placement { name, homes: [1; 3], away });
        }
    });
    assert_eq!(home_return_reasons(&lab), [""; 0]);
}

fn run_with_placement(lab: &Lab, (file, case): (&str, &str), Placement { name, homes, away }: &Placement) {
    let start_role = |(role, home): (&str, &usize)| {
        start(lab.node(*home), &format!("exec python3 -S /tmp/{file}.py {role} {name} {case}"))
    };
    let mut roles: Vec<RunningProgram> =
        ["server", "client", "third"].into_iter().zip(homes).map(start_role).collect();
    roles.iter().for_each(|role| await_output(role, "ready"));
    for (role, to) in away.iter().enumerate() {
        to.iter().for_each(|to| move_to(lab.node(homes[role]), &roles[role], to));
    }
    let mut inputs: Vec<_> = roles.iter_mut().map(|role| role.stdin().unwrap()).collect();
    inputs.iter_mut().for_each(|input| writeln!(input).unwrap());
    let (mut rng, started) = (Rng::new(), std::time::Instant::now());
    let (mut locations, mut moves) = (away.map(Option::unwrap_or_default), 0);
    while let Some(busy) = roles.iter().find(|role| !output_text(role).ends_with("done\n")) {
        let all: Vec<String> = roles.iter().map(output_text).collect();
        let has_failed =
            all.iter().any(|text| text.contains("Error")) || started.elapsed() > WAIT_TIMEOUT * 2;
        assert!(
            !has_failed,
            "{name}:\n{}\n{}",
            all.join("\n"),
            output(lab.node(1), "homing events | grep port || true")
        );
        if *name == CONSTANT_MIGRATION {
            let role = rng.below(2);
            let mut others = ["n1", "n2", "n3"].into_iter().filter(|node| *node != locations[role]);
            locations[role] = others.nth(rng.below(2)).unwrap();
            move_to(lab.node(homes[role]), &roles[role], locations[role]);
            moves += usize::from(!output_text(&roles[role]).ends_with("done\n"));
        }
        // Wait for this process only; the others are checked in the next iteration.
        let _ =
            busy.wait_for_output(std::time::Duration::from_millis(20), |output| output.ends_with(b"done\n"));
    }
    // A single case can be shorter than a migration.
    assert!(moves > 0 || *name != CONSTANT_MIGRATION || !case.is_empty(), "no migration has met a case");
    drop(inputs);
    assert!(roles.into_iter().all(|role| finish(role).0 == 0));
}

pub(crate) fn check_example(name: &str, expected: &str) {
    let lab = lab(3);
    for_both(|_| run_example(&lab, name, expected));
}

fn run_example(lab: &Lab, name: &str, expected: &str) {
    let server = start(lab.node(1), &format!("exec python3 -S /tmp/{name}.py"));
    await_port(lab.node(2), &own(name));
    let mut client = start(lab.node(2), &format!("exec python3 -S /tmp/{name}.py {}", own(name)));
    await_output(&client, "Enter");
    move_to(lab.node(1), &server, "n3");
    move_to(lab.node(2), &client, "n1");
    writeln!(client.stdin().unwrap()).unwrap();
    let (code, text) = finish(client);
    let text: Vec<&str> = text.lines().filter(|line| !line.ends_with("Enter")).collect();
    assert_eq!((code, text.join("\n").as_str()), (0, expected));
    assert_eq!(finish(server), (0, String::new()));
}

const CONSTANT_MIGRATION: &str = "restless";
const DISTINCT_HOMES: [usize; 3] = [1, 2, 3];

const PLACEMENTS: [Placement; 7] = [
    Placement { name: "native", homes: [1, 1, 1], away: [None, None] },
    Placement { name: "at-home", homes: DISTINCT_HOMES, away: [None, None] },
    Placement { name: "two-guests", homes: DISTINCT_HOMES, away: [Some("n2"), Some("n3")] },
    Placement { name: CONSTANT_MIGRATION, homes: DISTINCT_HOMES, away: [Some("n3"), Some("n1")] },
    Placement { name: "client-away", homes: DISTINCT_HOMES, away: [None, Some("n3")] },
    Placement { name: "server-away", homes: DISTINCT_HOMES, away: [Some("n3"), None] },
    Placement { name: "one-guest", homes: DISTINCT_HOMES, away: [Some("n3"), Some("n3")] },
];

/// The feature that each example shows, the example's name, and its expected output.
pub(crate) const EXAMPLES: [(&str, &str, &str); 6] = [
    (
        "descriptor_passing",
        "mach",
        "full: aborted\nroom: notified\ndisk got seek\nno senders: disk\nno senders: tape\ndead port",
    ),
    ("message_forwarding", "v", "ONE queued\nTWO forwarded\nunix_ms"),
    ("capabilities", "amoeba", "a file\nnot allowed\nforged or revoked\nforged or revoked"),
    ("direct_channels", "mosix", "328350 through home\n328350 direct"),
    ("large_calls", "sprite", "67108864 bytes, 8d2b400f\n1 bytes, 84b12bae\n25"),
    (
        "movable_links",
        "charlotte",
        "over the link that moved\ncancelled: the token was not used\ntoo late: the token was taken",
    ),
];
