//! Jobs whose home is shut down, or loses power.

use std::thread;
use std::time::Duration;

use cluster_tests::lab::machines::{Kernel, Machine};
use cluster_tests::lab::{Backend, Lab};
use cluster_tests::support::{Rng, by_tier, repetitions, try_to_migrate_alone, wait_for};

use super::commands::stop;
use super::jobs::wait_for_state;
use super::programs::POOL;
use super::{attempt, has_file};
use crate::workers::observe::{job, wait_until};
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn orderly() {
    let mut lab = cluster(2, NO_BALANCING);
    let native = run_pool_natively(&lab);
    let id = submit_pool(&Shell::on_disk(&lab, "pool"));
    for round in 1..=repetitions(2, 20) {
        let shell = Shell::on_disk(&lab, "pool");
        wait_for_state(&lab, &id, "running");
        wait_until(&lab, "the workers", || attempt(&shell, "ls workers").text().lines().count() == 3);
        let moved = try_to_migrate_alone(
            &lab,
            shell.run("ls workers").lines().next().unwrap().parse().unwrap(),
            "n2",
        );
        // A restored job may have a PID namespace, and then cannot migrate.
        assert!(moved.is_ok() || round > 1, "{moved:?}");
        shell.write("rounds", &"x".repeat(round));
        shut_down(&lab);
        reboot(&mut lab);
    }
    let shell = Shell::on_disk(&lab, "pool");
    shell.run("rm rounds");
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, native));
    assert_eq!(job(&lab, &id)["attempt"], 0);
}

pub(super) fn power_cuts() {
    let (mut lab, mut rng) = (cluster(1, NO_BALANCING), Rng::new());
    let (native, rounds, mut survived) = (run_pool_natively(&lab), by_tier(3, 9, 42), 0);
    for round in 0..rounds {
        let name = format!("pool-{round}");
        let shell = Shell::on_disk(&lab, &name);
        let id = submit_pool(&shell);
        wait_until(&lab, "the first result", || !shell.run(&format!("homing logs {id}")).is_empty());
        shell.run(&format!("setsid -f homing suspend {id} >/dev/null 2>&1"));
        wait_for("the suspension to begin", || has_file(&lab, &id, "checkpoint"));
        // The cut comes during the suspension, after it, or during the restore.
        let is_saved = round % 3 == 1;
        if round % 3 > 0 {
            wait_for_state(&lab, &id, "suspended");
        }
        if round % 3 == 2 {
            shell.run(&format!("homing resume {id}"));
        }
        thread::sleep(CUT_DELAY_MAX.mul_f64(rng.fraction()));
        cut_power(&mut lab);

        let shell = Shell::on_disk(&lab, &name);
        shell.run("rm rounds");
        attempt(&shell, &format!("homing resume {id}"));
        let (code, output) = (shell.wait(&id), shell.run(&format!("homing logs {id}")));
        assert!(
            code == 0 && output == native || code == 75 && !is_saved && native.starts_with(&output),
            "{code}: {output}"
        );
        survived += usize::from(code == 0);
    }
    println!("the job survived {survived} of {rounds} power cuts");
}

/// A job and a checkpoint continue on a machine that has been rebooted from the oldest kernel into the newest.
pub(crate) fn into_a_new_kernel() {
    let [old, new] = Kernel::OF_DEBIAN_12.map(|kernel| Backend::Machines(Machine::with_kernel(kernel)));
    let mut lab = Lab::new(old, 1).unwrap();
    lab.start_cluster().unwrap();
    programs::install(lab.node(1));
    let shell = Shell::on_disk(&lab, "clocks");
    shell.write("clocks.pl", include_str!("../../programs/checkpoints/clocks.pl"));
    let id = shell.submit("-- sh -c 'perl clocks.pl job | cat'");
    let program = shell.start("perl clocks.pl program");
    let _ = ["job", "program"].map(|name| shell.pid(name));
    stop(&shell, program, "saved");
    shut_down(&lab);

    lab.reboot_machine_into(1, new).unwrap();
    start_home(&lab);
    let shell = Shell::on_disk(&lab, "clocks");
    shell.stop();
    let expected = "6.1 kept\n6.12 kept";
    assert_eq!(shell.run("homing restore --stdin saved"), expected);
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, expected.into()));
}

fn run_pool_natively(lab: &Lab) -> String {
    let shell = Shell::new(lab, "native");
    shell.write("pool.py", POOL);
    shell.write("go", "");
    shell.run("python3 pool.py")
}

fn submit_pool(shell: &Shell<'_>) -> String {
    [("pool.py", POOL), ("go", ""), ("rounds", "x")]
        .into_iter()
        .for_each(|(name, text)| shell.write(name, text));
    shell.submit("-- python3 pool.py")
}

/// Tells home's agent that the machine is going down, and waits until it has exited.
pub(super) fn shut_down(lab: &Lab) {
    let agent = lab.node(1).run(&["pgrep", "-of", " agent "]).unwrap().text();
    lab.node(1).run(&["kill", "-PWR", &agent]).unwrap();
    wait_until(lab, "the agent to exit", || lab.node(1).run(&["kill", "-0", &agent]).is_err());
}

pub(super) fn cut_power(lab: &mut Lab) {
    cut_power_with(lab, |_| {});
}

pub(super) fn cut_power_with(lab: &mut Lab, before_agent: impl FnOnce(&Lab)) {
    // Nothing may change the disk while it is copied.
    lab.node(1).run(&["sh", "-c", "kill -STOP -1"]).unwrap();
    reboot_with(lab, before_agent);
}

pub(super) fn reboot(lab: &mut Lab) {
    reboot_with(lab, |_| {});
}

/// Reboots home, and runs `before_agent` on it.
pub(super) fn reboot_with(lab: &mut Lab, before_agent: impl FnOnce(&Lab)) {
    lab.power_off(1).unwrap();
    lab.power_on(1).unwrap();
    before_agent(lab);
    start_home(lab);
}

fn start_home(lab: &Lab) {
    programs::install(lab.node(1));
    lab.node(1).start_agent().unwrap();
    lab.wait_for_members().unwrap();
}

/// About the time that the pool takes to be saved or restored.
const CUT_DELAY_MAX: Duration = Duration::from_millis(200);
