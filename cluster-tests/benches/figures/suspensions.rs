//! Measures suspending and resuming a job, for two sizes and beside the binary in `HOMING_ANOTHER_VERSION`.

use std::time::Instant;

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, path, prefault_memory};
use crate::records::{self, RECORDS};
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};
use crate::versions::start_another_version;

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let (small_mib, other) = (bench.pick(128, 1024), start_another_version(bench)?);
    let [mut small, mut large, mut others] = [(); 3].map(|()| Cost::default());
    for round in 0..bench.pick(3, 7) {
        let mut sides: Vec<_> = [(bench, &mut small)].into_iter().collect();
        sides.extend(other.as_ref().map(|(other, _)| (other, &mut others)));
        sides.rotate_left(round % 2 * usize::from(other.is_some()));
        sides
            .into_iter()
            .try_for_each(|(bench, cost)| records::on_disk(bench, || cost.measure(bench, small_mib)))?;
        if round < 3 {
            records::on_disk(bench, || large.measure(bench, 10 * small_mib))?;
        }
    }
    let mut rows = Vec::new();
    for (what, [small, large, others]) in [
        ("suspend", [&small, &large, &others].map(|it| &it.suspend)),
        ("resume", [&small, &large, &others].map(|it| &it.resume)),
    ] {
        let row = |mebibytes: usize, sample: &Sample| {
            Row::new(format!("{mebibytes} MiB, {what}"), Unit::Millis, sample.clone())
        };
        rows.push(match other {
            Some(_) => row(small_mib, small).against("other version", others).goal(Goal::AtMost(1.0)),
            None => row(small_mib, small),
        });
        rows.push(row(10 * small_mib, large).against("a tenth of the size", small).goal(Goal::AtMost(11.0)));
    }
    rows.push(Row::new(format!("{small_mib} MiB, held while suspended"), Unit::Mebibytes, small.held_mib));
    Ok(Section { name: "Suspensions", rows })
}

#[derive(Default)]
struct Cost {
    suspend: Sample,
    resume: Sample,
    held_mib: Sample,
}

impl Cost {
    fn measure(&mut self, bench: &Bench, mebibytes: usize) -> Result<()> {
        let run = |script: &str| -> Result<(String, f64)> {
            let started = Instant::now();
            Ok((records::run(bench, script)?, started.elapsed().as_secs_f64() * 1e3))
        };
        prefault_memory(mebibytes);
        let submit = format!(
            "cd /; $0 submit --append --stdout {OUTPUT} -- {} {mebibytes} 0",
            path(BenchProgram::Ticks)
        );
        let (job, _) = run(&format!("{submit}; until grep -qs ready {OUTPUT}; do sleep 0.1; done; sync"))?;
        self.suspend.push(run(&format!("$0 suspend {job}"))?.1);
        let held_kib: f64 = run(HELD_KIB)?.0.parse()?;
        self.held_mib.push(held_kib / 1024.0);
        prefault_memory(mebibytes);
        let (size, _) =
            run(&format!("dd if={RECORDS}/{job}_0.0/checkpoint iflag=nocache count=0; stat -c %s {OUTPUT}"))?;
        // The program reports the pause as soon as it runs. Release 0.3.0's command does not wait for that.
        let wait = format!("until [ $(stat -c %s {OUTPUT}) -gt {size} ]; do sleep 0.005; done");
        self.resume.push(run(&format!("$0 resume {job} & {wait}"))?.1);
        run(&format!("$0 cancel {job}; $0 wait {job} || :; rm {OUTPUT}")).map(drop)
    }
}

/// Prints the private and shared memory of the program, its parent and its helper.
const HELD_KIB: &str = "for pid in $(pgrep -x ticks) $(ps -o ppid= -C ticks) $(pgrep -f 'helper [s]uspend'); do \
    cat /proc/$pid/smaps_rollup; done | awk '/^Pss_(Anon|Shmem)/ { sum += $2 } END { print sum + 0 }'";

const OUTPUT: &str = "/var/lib/ticks";
