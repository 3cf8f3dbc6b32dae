//! A process whose shared memory stays at home ends with robust mutexes locked, or faults in that memory.

use cluster_tests::lab::kill;
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::{WAIT_TIMEOUT, home_return_reasons, migrate_alone};

use crate::workers::lost_sharers::{home_warden_of, kill_home_agent};
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(crate) fn dead_owners_and_truncation_are_reported_as_natively() {
    let lab = cluster(3, NO_BALANCING);
    programs::install_compiled(lab.node(1), WorkerProgram::Owners);
    let run = |end: &str, route: &[&str]| {
        let shell = Shell::new(&lab, &format!("{end}-{}", route.len()));
        let running = shell.start(&format!("owners {end}"));
        let pid = shell.pid("child");
        route.iter().for_each(|node| migrate_alone(&lab, pid, node));
        shell.write("go", "");
        let output = succeeded(&running.finish(WAIT_TIMEOUT).unwrap());
        shell.wait_for_empty_guests();
        output
    };
    let routes = [("killed_early", &["n2", "home", "n3", "n2"][..])];
    for (end, route) in routes
        .into_iter()
        .chain(["thread_exit", "join", "exit", "exec", "kill"].map(|end| (end, &["n2"][..])))
    {
        let native = run(end, &[]);
        assert!(native.starts_with("EOWNERDEAD\nEOWNERDEAD\n"), "{end}: {native}");
        assert_eq!(run(end, route), native, "{end}");
    }
    assert_eq!(home_return_reasons(&lab), [""; 0], "the locks should be taken away from home");
    assert_eq!([run("truncate", &[]), run("truncate", &["n2"])], [HANDLED_SIGBUS; 2]);

    // Only the kernel is left to release the locks. An agent would terminate the parent.
    let shell = Shell::new(&lab, "home-warden");
    let running = shell.start("owners wait");
    migrate_alone(&lab, shell.pid("child"), "n2");
    shell.write("go", "");
    let warden = home_warden_of(&lab, shell.pid("locked"));
    kill_home_agent(&lab);
    kill(warden);
    assert_eq!(succeeded(&running.finish(WAIT_TIMEOUT).unwrap()), "EOWNERDEAD\nEOWNERDEAD\nstatus 0x9");
}

/// The output if the child's handler got SIGBUS with the right code and address.
const HANDLED_SIGBUS: &str = "status 0x2a00";
