//! Emulated machines with their own kernels, and programs that migrate between them while they work.
//!
//! `HOMING_FULL=1` combines every kernel with every CPU model and migrates each program 20 times; use nextest's `full`
//! profile for its longer timeouts.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod ground;
mod journey;
mod systemd;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::lab::Ground;
use cluster_tests::lab::machines::{Kernel, Machine, Processor};
use cluster_tests::programs::LinesProgram;
use cluster_tests::support::is_full;

fn main() -> ExitCode {
    let new = Ground::Machines(Machine::with(Kernel::ALL[1]));
    let tests = Kernel::ALL.into_iter().fold(Tests::new(), |tests, kernel| {
        let name = format!("linux_{}_works_as_a_node", kernel.version().replace('.', "_"));
        tests.on(Ground::Machines(Machine::with(kernel)), &name, ground::a_machine_is_a_node)
    });
    let pairs = if is_full() { all_pairs() } else { two_pairs() };
    // To save time, a short run gives each pair of machines half of the programs.
    let all: &'static [LinesProgram] = &LinesProgram::ALL;
    let (first, others) = all.split_at(all.len() / 2);
    let shares = if is_full() { [all; 2] } else { [first, others] };
    let pairs = pairs.into_iter().zip(shares.into_iter().cycle());
    let tests = pairs.fold(tests, |tests, ([home, guest], programs)| {
        let name = format!("programs_migrate_from_{}_to_{}", name(home), name(guest));
        tests.on(new, &name, move |_| journey::between(home, guest, programs))
    });
    let tests = match std::env::var_os(ANOTHER_VERSION) {
        Some(program) => tests.on(Ground::Namespaces, "programs_migrate_with_another_version", move |_| {
            journey::with_another_version(program.as_ref());
        }),
        None => tests,
    };
    if !is_full() {
        return tests.run();
    }
    let with_systemd = Ground::Machines(Machine { has_systemd: true, ..Machine::with(Kernel::Linux61) });
    let tests =
        tests.on(with_systemd, "guests_stay_in_the_subtree_that_systemd_delegates", systemd::delegation);
    let Some(released) = std::env::var_os(ANOTHER_VERSION) else { return tests.run() };
    let upgrade = move |ground| systemd::upgrade(ground, released.as_ref());
    tests.on(with_systemd, "guests_of_another_version_outlive_an_upgrade_under_systemd", upgrade).run()
}

/// Environment variable with the path of another `homing` version, typically the previous release.
const ANOTHER_VERSION: &str = "HOMING_ANOTHER_VERSION";

/// Returns two pairs of machines in which each kernel is once the home and once the guest.
fn two_pairs() -> Vec<[Ground; 2]> {
    let [old, new] = Kernel::ALL.map(Machine::with);
    vec![
        [Ground::Machines(old), Ground::Machines(Machine { processor: Processor::Epyc, ..new })],
        [Ground::Machines(Machine { has_vdso: false, ..new }), Ground::Machines(old)],
    ]
}

/// Returns all ordered pairs of different backends.
fn all_pairs() -> Vec<[Ground; 2]> {
    let mut grounds = vec![Ground::Namespaces];
    for kernel in Kernel::ALL {
        let machine = Machine::with(kernel);
        grounds.extend(Processor::ALL.map(|processor| Ground::Machines(Machine { processor, ..machine })));
        grounds.push(Ground::Machines(Machine { has_vdso: false, ..machine }));
    }
    let pairs = grounds.iter().flat_map(|&home| grounds.iter().map(move |&guest| [home, guest]));
    pairs.filter(|[home, guest]| home != guest).collect()
}

/// Describes a backend for use in a test name.
fn name(ground: Ground) -> String {
    let Ground::Machines(Machine { kernel, processor, has_vdso, .. }) = ground else {
        return "this_kernel".into();
    };
    let vdso = if has_vdso { "" } else { "_without_vdso" };
    format!("linux_{}_on_{}{vdso}", kernel.version(), processor.name())
        .replace(['.', '-'], "_")
        .to_lowercase()
}
