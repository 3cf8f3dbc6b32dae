//! Workloads from homing's own self-checking test programs.

use cluster_tests::check::Scenario;
use cluster_tests::lab::{LabNode, Program, Work};
use cluster_tests::programs::GuestProgram;
use tempfile::TempDir;

use super::{RunLength, Workload};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload { name: "counter", needs: &["gcc"], code: 7, scenario: counter },
    Workload { name: "threads", needs: &["gcc"], code: 0, scenario: threads },
    Workload { name: "memhash", needs: &[], code: 0, scenario: memhash },
    Workload { name: "ledger", needs: &[], code: 0, scenario: ledger },
    Workload { name: "clocks", needs: &["gcc"], code: 0, scenario: clocks },
    Workload { name: "forks", needs: &["gcc"], code: 0, scenario: forks },
    Workload { name: "signals", needs: &["gcc"], code: 0, scenario: signals },
    Workload { name: "sockets", needs: &["gcc"], code: 0, scenario: sockets },
    Workload { name: "handlers", needs: &["gcc"], code: 0, scenario: handlers },
    Workload { name: "go", needs: &["go"], code: 0, scenario: goroutines },
    Workload { name: "timeouts", needs: &["gcc"], code: 0, scenario: timeouts },
    Workload { name: "pieces", needs: &["gcc"], code: 0, scenario: pieces },
    Workload { name: "churn", needs: &["gcc"], code: 0, scenario: churn },
    Workload { name: "execs", needs: &["gcc"], code: 0, scenario: execs },
    Workload { name: "sharing", needs: &["gcc"], code: 0, scenario: sharing },
    Workload { name: "readings", needs: &["gcc"], code: 0, scenario: readings },
];

fn counter(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Counter, &[length.select("25", "400"), "50000000"], Work::Computes)
}

fn threads(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Threads, &[length.select("800", "6000")], Work::Computes)
}

fn memhash(home: &LabNode, length: RunLength) -> Scenario {
    scenario(
        home,
        GuestProgram::Memhash,
        &[length.select("16", "32"), length.select("120", "1200")],
        Work::Computes,
    )
}

fn ledger(home: &LabNode, length: RunLength) -> Scenario {
    let records = length.select("1500", "20000");
    scenario(home, GuestProgram::Ledger, &["/tmp/records", records], Work::Waits)
}

fn clocks(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Clocks, &[length.select("2", "30")], Work::Waits)
}

fn forks(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Forks, &[length.select("120", "1500")], Work::Waits)
}

fn signals(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Signals, &[length.select("12", "200")], Work::Waits)
}

fn sockets(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Sockets, &[length.select("1500", "20000")], Work::Waits)
}

fn handlers(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Handlers, &[length.select("150", "1500")], Work::Waits)
}

fn goroutines(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Goroutines, &[length.select("40", "1200")], Work::Computes)
}

/// A timed call may overrun by the freeze time of a migration on a loaded machine, but must not restart its timeout.
fn timeouts(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Timeouts, &[length.select("2", "15"), "1500"], Work::Waits)
}

fn pieces(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Pieces, &[length.select("8", "60")], Work::Waits)
}

fn churn(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Churn, &[length.select("6", "60")], Work::Computes)
}

fn execs(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Execs, &[length.select("60", "900")], Work::Waits)
}

fn sharing(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Sharing, &[length.select("45000", "1000000")], Work::Computes)
}

fn readings(home: &LabNode, length: RunLength) -> Scenario {
    scenario(home, GuestProgram::Readings, &[length.select("14", "250")], Work::Computes)
}

/// Builds `program`, installs it at home only, and returns its scenario.
fn scenario(home: &LabNode, program: GuestProgram, args: &[&str], work: Work) -> Scenario {
    let directory = TempDir::new().unwrap();
    let installed_path = format!("/tmp/{}", program.name());
    home.install(&program.build(directory.path()).unwrap(), &installed_path).unwrap();
    Scenario { work, ..Scenario::new(Program::new(installed_path).args(args)) }
}
