//! Measures what periodic checkpoints cost a computing job, and the space that the code of equal jobs takes.

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, path, prefault_memory};
use crate::records::{RECORDS, on_disk, run};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let (mebibytes, jobs) = (bench.pick(128, 1024), bench.pick(10, 100));
    let (lost, one, all) =
        on_disk(bench, || Ok((lost_share(bench, mebibytes)?, code_mib(bench, 1)?, code_mib(bench, jobs)?)))?;
    let rows = vec![
        Row::new(format!("{mebibytes} MiB, time lost to a checkpoint every 5 min"), Unit::Percent, lost)
            .goal(Goal::AtMost(3.0)),
        Row::new(format!("code of {jobs} equal jobs"), Unit::Mebibytes, all)
            .against("one job", &one)
            .goal(Goal::AtMost(1.0)),
    ];
    Ok(Section { name: "Long jobs", rows })
}

/// Returns for each of several checkpoints the time in which the job has not run since the one before, as a share of five
/// minutes. That time does not depend on the interval, because each checkpoint has all the memory.
fn lost_share(bench: &Bench, mebibytes: usize) -> Result<Sample> {
    prefault_memory(mebibytes);
    let program = format!("{} {mebibytes} 100", path(BenchProgram::Ticks));
    let job = run(bench, &format!("cd /; $0 submit --checkpoint-every 10s -- {program}"))?;
    let latest = format!("stat -c %y {RECORDS}/{job}_0.0/periodic 2>/dev/null || :");
    let after_next = format!(
        "last=$({latest}); while [ \"$({latest})\" = \"$last\" ]; do sleep 0.5; done
        $0 logs {job} | awk '/^gap/ {{ sum += $2 }} END {{ printf \"%.0f\", sum }}'"
    );
    let totals_us = (0..=bench.pick(2, 7)).map(|_| Ok(run(bench, &after_next)?.parse()?));
    let totals_us: Vec<f64> = totals_us.collect::<Result<_>>()?;
    run(bench, &format!("$0 cancel {job}; $0 wait {job} || :"))?;
    Ok(totals_us.windows(2).map(|pair| (pair[1] - pair[0]) / 300e6 * 100.0).collect())
}

fn code_mib(bench: &Bench, count: usize) -> Result<Sample> {
    let script = format!(
        "mkdir /tmp/up; cd /tmp/up
        job=$($0 submit --cpus 0 --array 1-{count} -- python3 -c '{SLEEPER}')
        until [ $(ls | wc -l) = {count} ]; do sleep 0.2; done
        $0 suspend $job
        find {RECORDS} -type f -path '*/code*' -printf '%i %b\\n' | sort -u | awk '{{ sum += $2 }} END {{ print sum / 2048 }}'
        $0 cancel $job >/dev/null; $0 wait $job || :; rm -r /tmp/up"
    );
    Ok([run(bench, &script)?.parse()?].into_iter().collect())
}

const SLEEPER: &str =
    r#"import os, sqlite3, ssl, time; open(os.environ["HOMING_TASK"], "w").close(); time.sleep(9999)"#;
