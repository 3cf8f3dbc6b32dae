//! Emulated machines with their own kernels, and programs that migrate between them while they work.
//!
//! With `--full` each kernel and CPU model is a home once and a guest once. `--endurance` runs all pairs, and 20 round trips
//! between one pair.

mod logout;
mod nfs;
mod node;
mod package;
mod patch_day;
mod reboot;
mod round_trip;
mod systemd;
mod tutorial;

use cluster_tests::harness::Tests;
use cluster_tests::lab::machines::{CpuModel, Kernel, Machine};
use cluster_tests::lab::{Backend, Lab};
use cluster_tests::programs::LinesProgram;
use cluster_tests::support::{by_tier, is_endurance, is_full};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let new = Backend::Machines(Machine::with_kernel(Kernel::Linux612));
    // The tests of pairs check their home in the same way, so a short run boots no machine for that alone.
    let kernels = Kernel::ALL.into_iter().filter(|_| is_full());
    let tests = kernels.fold(tests, |tests, kernel| {
        let name = format!("linux_{}_works_as_a_node", kernel.version().replace('.', "_"));
        tests.on(
            Backend::Machines(Machine::with_kernel(kernel)),
            &name,
            node::an_emulated_machine_works_as_a_node,
        )
    });
    let pairs = by_tier(vec![one_machine()], ring_of_pairs(), all_pairs());
    let tests = pairs.into_iter().fold(tests, |tests, pair @ [home, guest]| {
        let name = format!("programs_migrate_from_{}_to_{}", backend_name(home), backend_name(guest));
        tests.on(new, &name, move |_| round_trip::migrate_between(pair, programs_from(home), 1))
    });
    let name = "migrations_to_and_from_another_version_are_refused";
    let tests = tests.with_another_version(Backend::Namespaces, name, round_trip::with_another_version);
    let tests = tests.on_if_installed(
        &["systemctl", "dpkg-shlibdeps", "dbus-daemon"],
        Backend::Containers,
        "the_package_is_installed_upgraded_under_load_and_purged",
        package::install_upgrade_and_purge,
    );
    let tests = tests.plain("the_tarball_is_built_without_dpkg", || package::check("tarball"));
    if !is_full() {
        return tests;
    }
    let tests = LinesProgram::ALL.into_iter().filter(|_| is_endurance()).fold(tests, |tests, program| {
        let name = format!("{}_makes_twenty_round_trips", program.file().replace('.', "_"));
        tests.on(new, &name, move |_| round_trip::migrate_between(one_pair(), &[program], 20))
    });
    let name = "a_job_continues_after_a_reboot_into_a_new_kernel";
    let tests = tests.on(new, name, |_| crate::checkpoints::reboots::into_a_new_kernel());
    let name = "the_rpm_is_installed_upgraded_and_removed";
    let tests = tests.on_if_installed(&["rpmbuild"], Backend::Namespaces, name, |_| package::check("rpm"));
    let name = "lintian_reports_no_error";
    let tests = tests.on_if_installed(&["lintian"], Backend::Namespaces, name, |_| package::check("lintian"));
    let tests = tests.on_if_installed(
        &["exportfs"],
        Backend::Machines(Machine { has_nfs: true, ..Machine::with_kernel(Kernel::Linux612) }),
        "nfs_at_home_keeps_close_to_open_consistency",
        nfs::close_to_open,
    );
    let site =
        Machine { has_systemd: true, has_nfs: true, memory_gib: 3, ..Machine::with_kernel(Kernel::Linux612) };
    let tests = tests.on_if_installed(
        &["exportfs", "automount", "nscd", "Rscript", "python:h5py"],
        Backend::Machines(site),
        "long_jobs_survive_an_ordinary_lab",
        patch_day::long_jobs_survive,
    );
    let with_systemd =
        Backend::Machines(Machine { has_systemd: true, ..Machine::with_kernel(Kernel::Linux61) });
    let tests =
        tests.on(with_systemd, "guests_stay_in_the_subtree_that_systemd_delegates", systemd::delegation);
    let tests = tests.on(with_systemd, "limits_hold_under_systemd_with_only_cgroup_v2", systemd::limits);
    let tests =
        tests.on(with_systemd, "job_limits_hold_across_nodes_under_systemd", systemd::exhaustion::of_jobs);
    let tests =
        tests.on(with_systemd, "guests_cannot_exhaust_a_node_under_systemd", systemd::exhaustion::of_guests);
    let name = "guests_of_another_version_outlive_an_upgrade_under_systemd";
    tests.with_another_version(with_systemd, name, move |release| systemd::upgrade(with_systemd, release))
}

/// Returns whether a migration has failed only because an emulator has missed the agent's deadline, as it may while it
/// translates a warden's code for the first time.
pub(crate) fn is_emulator_late(lab: &Lab, reason: &str) -> bool {
    lab.nodes().iter().any(|node| matches!(node.backend(), Backend::Machines(_)))
        && ["did not reply", "did not answer"].iter().any(|text| reason.contains(text))
}

/// Returns the programs that migrate from this home. Python and the shell's pipelines are the slowest to emulate.
fn programs_from(home: Backend) -> &'static [LinesProgram] {
    use LinesProgram::{Clock, Locks, Pipes, Routines, Threads, Vdso};
    match cpu_of(home) {
        // A static program ignores `--cpu-baseline`, and the guests may lack features of these CPUs.
        None | Some(CpuModel::Epyc) => &[Clock, Threads, Pipes],
        Some(CpuModel::Haswell) if is_endurance() => &LinesProgram::ALL,
        _ if is_full() => &[Clock, Routines, Vdso, Locks],
        _ => &[Clock, Routines],
    }
}

/// Returns the emulated CPU, or `None` for that of this machine.
fn cpu_of(backend: Backend) -> Option<CpuModel> {
    if let Backend::Machines(machine) = backend { Some(machine.cpu) } else { None }
}

/// Returns whether a CPU is below every baseline, so that it takes programs only from its own kind.
fn has_plain_cpu(backend: Backend) -> bool {
    cpu_of(backend) == Some(CpuModel::Plain)
}

/// Returns a home with Debian 12's kernel and an emulated CPU, and a guest with those of this machine.
fn one_machine() -> [Backend; 2] {
    [Backend::Machines(Machine::with_kernel(Kernel::Linux61)), Backend::Namespaces]
}

/// Returns a home with Debian 12's kernel, and a guest with a newer kernel and another CPU.
fn one_pair() -> [Backend; 2] {
    let [old, new] = Kernel::OF_DEBIAN_12.map(Machine::with_kernel);
    [Backend::Machines(old), Backend::Machines(Machine { cpu: CpuModel::Epyc, ..new })]
}

/// Returns pairs in which each backend is a home once and a guest once.
fn ring_of_pairs() -> Vec<[Backend; 2]> {
    let ring = |backends: Vec<Backend>| {
        // Neighbours in the list have the same kernel.
        let guests = backends.iter().cycle().skip(backends.len() / 2);
        backends.iter().zip(guests).map(|(home, guest)| [*home, *guest]).collect::<Vec<_>>()
    };
    let (plain, others) = backends().into_iter().partition(|backend| has_plain_cpu(*backend));
    [ring(plain), ring(others)].concat()
}

/// Returns all ordered pairs of different backends between which programs can migrate.
fn all_pairs() -> Vec<[Backend; 2]> {
    let backends = backends();
    let pairs = backends.iter().flat_map(|&home| backends.iter().map(move |&guest| [home, guest]));
    pairs.filter(|[home, guest]| home != guest && (has_plain_cpu(*home) || !has_plain_cpu(*guest))).collect()
}

fn backends() -> Vec<Backend> {
    let mut backends = vec![Backend::Namespaces, Backend::Machines(Machine::with_kernel(Kernel::Linux618))];
    for kernel in Kernel::OF_DEBIAN_12 {
        let machine = Machine::with_kernel(kernel);
        backends.extend(CpuModel::ALL.map(|cpu| Backend::Machines(Machine { cpu, ..machine })));
        backends.push(Backend::Machines(Machine { has_vdso: false, ..machine }));
    }
    backends
}

/// Describes a backend for use in a test name.
fn backend_name(backend: Backend) -> String {
    let Backend::Machines(Machine { kernel, cpu, has_vdso, .. }) = backend else {
        return "this_kernel".into();
    };
    let vdso = if has_vdso { "" } else { "_without_vdso" };
    format!("linux_{}_on_{}{vdso}", kernel.version(), cpu.name()).replace(['.', '-'], "_").to_lowercase()
}
