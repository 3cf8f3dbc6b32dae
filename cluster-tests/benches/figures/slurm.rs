//! Compares `sbatch`, `squeue` and `srun` with Debian's Slurm. Each system has a container, and both have all of this machine's cores.

use std::thread;

use cluster_tests::lab::{Backend, Lab, User};
use cluster_tests::slurm::{Scheduler, Site};

use crate::fixture::{Bench, Result};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

/// Submits jobs one after another, and waits until the queue is empty. Both systems keep their state on disk.
pub(crate) fn sbatch(bench: &Bench) -> Result<Section> {
    let (lab, count) = (Lab::new(Backend::Containers, 2)?, bench.pick(50, 500));
    let script = format!(
        "start=$EPOCHREALTIME
         for _ in {{1..{count}}}; do sbatch --quiet --wrap true || exit; done
         submitted=$EPOCHREALTIME
         while [[ $(squeue -h -o %i) ]]; do sleep 0.2; done
         echo $start $submitted $EPOCHREALTIME
         [[ $(ls slurm-*.out | wc -l) = {count} && ! $(squeue -h -t all -o %T | grep -v COMPLETED) ]]"
    );
    // Slurm's time follows from its scheduler, which runs once a second, so repetitions would take long and add nothing.
    let [homing, slurm] = start_both(&lab)?.map(|site| elapsed_ms(&site, &script));
    let (homing, slurm) = (homing?, slurm?);
    let row = |what: String, index: usize| {
        Row::new(what, Unit::Millis, Sample::from_iter([homing[index]]))
            .against("Slurm", &Sample::from_iter([slurm[index]]))
    };
    let whole = row(format!("{count} jobs of `true`, until all have finished"), 1).goal(Goal::AtMost(0.5));
    Ok(Section {
        name: "sbatch, compared with Slurm",
        rows: vec![whole, row("  until all are submitted".to_owned(), 0)],
    })
}

/// Lists separate jobs that are held.
pub(crate) fn squeue(bench: &Bench) -> Result<Section> {
    let (lab, count) = (Lab::on_tmpfs(Backend::Containers, 2)?, bench.pick(500, 5000));
    let sites = start_both(&lab)?;
    let submit = format!("seq {count} | xargs -P 4 -I @ sbatch --quiet --hold --job-name job@ --wrap true");
    for site in &sites {
        elapsed_ms(site, &submit)?;
    }
    let list = format!(
        "start=$EPOCHREALTIME; squeue >list && echo $start $EPOCHREALTIME && test $(wc -l <list) = {}",
        count + 1
    );
    let mut times = <[Sample; 2]>::default();
    for _ in 0..bench.pick(5, 21) {
        for (site, times) in sites.iter().zip(&mut times) {
            times.push(elapsed_ms(site, &list)?[0]);
        }
    }
    let [homing, slurm] = times;
    let row = Row::new(format!("listing {count} jobs"), Unit::Millis, homing).against("Slurm", &slurm);
    Ok(Section { name: "squeue, compared with Slurm", rows: vec![row.goal(Goal::AtMost(1.0))] })
}

/// Runs steps one after another, and passes output through one.
pub(crate) fn srun(bench: &Bench) -> Result<Section> {
    let (lab, count) = (Lab::on_tmpfs(Backend::Containers, 2)?, bench.pick(20, 200));
    let (sites, bytes) = (start_both(&lab)?, bench.pick(100_000_000_u64, 1_000_000_000));
    let in_job = |site: &Site<'_>, work: &str| -> Result<f64> {
        let job = format!("#!/bin/bash\nstart=$EPOCHREALTIME; {work} && echo $start $EPOCHREALTIME");
        Ok(elapsed_ms(site, &format!("sbatch -Q -W -o times <<'END' && cat times\n{job}\nEND"))?[0])
    };
    let steps = format!("for _ in {{1..{count}}}; do srun true || exit; done");
    let [homing, slurm] = [&sites[0], &sites[1]].map(|site| in_job(site, &steps));
    let row = Row::new(format!("{count} steps of `true`"), Unit::Millis, Sample::from_iter([homing?]));
    let mut rows = vec![row.against("Slurm", &Sample::from_iter([slurm?])).goal(Goal::AtMost(1.0))];
    for (what, source) in
        [("lines", "yes 0123456789012345678901234567890123456789"), ("zeros", "cat /dev/zero")]
    {
        let writer = format!("sh -c '{source} | head -c {bytes}'");
        let mut times = <[Sample; 2]>::default();
        for _ in 0..bench.pick(1, 5) {
            // The limit on data shows that the memory does not grow with the output.
            times[0].push(in_job(&sites[0], &format!("ulimit -d 65536; srun {writer} >/dev/null"))?);
            times[1].push(in_job(&sites[0], &format!("{writer} | cat >/dev/null"))?);
        }
        let [step, cat] = times;
        let row = Row::new(
            format!("{} MB of {what} through a step, in 64 MiB", bytes / 1_000_000),
            Unit::Millis,
            step,
        );
        rows.push(row.against("cat", &cat).goal(Goal::AtMost(2.0)));
    }
    Ok(Section { name: "srun, compared with Slurm", rows })
}

/// Starts homing on the first node, and Slurm on the second.
fn start_both(lab: &Lab) -> Result<[Site<'_>; 2]> {
    let cores = thread::available_parallelism()?.get();
    Ok([
        Site::start(lab.node(1), Scheduler::Homing, cores, 0)?,
        Site::start(lab.node(2), Scheduler::Slurm, cores, 0)?,
    ])
}

/// Runs a script that prints points in time, and returns the milliseconds from the first to each of the others.
///
/// The script takes the times, because `docker exec` takes long and its time varies.
fn elapsed_ms(site: &Site<'_>, script: &str) -> Result<Vec<f64>> {
    let finished = site.run(User::Worker, script)?;
    if finished.code != 0 {
        let stderr = String::from_utf8_lossy(&finished.stderr);
        return Err(format!("{script} exited with {}: {stderr}", finished.code).into());
    }
    let seconds =
        finished.text().split_whitespace().map(|word| Ok(word.parse()?)).collect::<Result<Vec<f64>>>()?;
    Ok(seconds.iter().skip(1).map(|time| (time - seconds[0]) * 1e3).collect())
}
