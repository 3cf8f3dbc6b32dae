//! The cluster tests, in one binary because each takes seconds to link. A test's name is `GROUP::BACKEND::NAME`.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod address_space;
mod balance;
mod check;
mod checkpoints;
mod control;
mod deaths;
mod dev;
mod dev_nodes;
mod differential;
mod faults;
mod generated;
mod ground;
mod guards;
mod jobs;
mod journeys;
mod limits;
mod machines;
mod matrix;
mod packages;
mod ports;
mod programs;
mod soak;
mod stays;
mod transparency;
mod workers;

use std::env;
use std::process::ExitCode;

use cluster_tests::harness::Tests;

fn main() -> ExitCode {
    if env::var_os(ground::HOLD_LAB_VARIABLE).is_some() {
        return ground::hold_a_lab();
    }
    // The nodes' programs would inherit these, and a checkpoint refuses a descriptor that leads outside.
    machine::sys::spawn::close_fds_except(&[0, 1, 2]).unwrap();
    Tests::default()
        .group("address_space", address_space::add_tests)
        .group("balance", balance::add_tests)
        .group("check", check::add_tests)
        .group("checkpoints", checkpoints::add_tests)
        .group("control", control::add_tests)
        .group("deaths", deaths::add_tests)
        .group("dev", dev::add_tests)
        .group("dev_nodes", dev_nodes::add_tests)
        .group("differential", differential::add_tests)
        .group("faults", faults::add_tests)
        .group("generated", generated::add_tests)
        .group("ground", ground::add_tests)
        .group("guards", guards::add_tests)
        .group("jobs", jobs::add_tests)
        .group("journeys", journeys::add_tests)
        .group("limits", limits::add_tests)
        .group("machines", machines::add_tests)
        .group("matrix", matrix::add_tests)
        .group("packages", packages::add_tests)
        .group("ports", ports::add_tests)
        .group("programs", programs::add_tests)
        .group("soak", soak::add_tests)
        .group("stays", stays::add_tests)
        .group("transparency", transparency::add_tests)
        .group("workers", workers::add_tests)
        .run()
}
