//! Migrates one stage of a pipeline while the other stages stay at home.

use std::time::Duration;

use cluster_tests::check::Scenario;
use cluster_tests::lab::{Program, Work};

use super::{RunLength, Workload, inputs};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload { name: "cat_before_sort", needs: &[], code: 0, scenario: |_, length| pipeline("cat", length) },
    Workload {
        name: "sort_in_the_middle",
        needs: &[],
        code: 0,
        scenario: |_, length| pipeline("sort", length),
    },
    Workload { name: "uniq_after_sort", needs: &[], code: 0, scenario: |_, length| pipeline("uniq", length) },
];

/// Returns a scenario that migrates the stage `part`. Input is fed slowly, so that all stages run long enough.
fn pipeline(part: &str, length: RunLength) -> Scenario {
    Scenario {
        input: inputs::text(length.select(2 << 20, 40 << 20)),
        input_time: length.select(Duration::from_secs(2), Duration::from_secs(30)),
        migrated_child: Some(part.into()),
        work: Work::Waits,
        ..Scenario::new(Program::new("sh").args(&["-c", "cat | sort | uniq -c"]))
    }
}
