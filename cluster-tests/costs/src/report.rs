//! Sums the costs of a run.

use itertools::Itertools;

use crate::log::Cost;

/// The cost of one or more tests.
struct Row {
    name: String,
    count: usize,
    cpu_s: f64,
    wall_s: f64,
}

/// Returns a table of the groups and one of the most expensive tests.
pub(crate) fn format(costs: &[Cost]) -> String {
    let groups = costs.iter().into_group_map_by(|cost| group_of(cost));
    let groups = groups.into_iter().map(|(name, costs)| Row::sum(name, costs));
    let tests = costs.iter().map(|cost| Row::sum(format!("{} {}", cost.binary, cost.test), [cost]));
    let mut lines = vec![format!("{:>8} {:>8} {:>6}  group", "CPU s", "wall s", "tests")];
    lines.extend(by_cost(groups).chain([Row::sum("all".into(), costs)]).map(|row| row.format()));
    lines.push(format!("\n{:>8} {:>8} {:>6}  test", "CPU s", "wall s", ""));
    lines.extend(by_cost(tests).take(LISTED_TESTS).map(|row| row.format()));
    if costs.iter().any(|cost| cost.cpu_s.is_none()) {
        lines.push("CPU times are missing, because perf_event_open(2) has failed".into());
    }
    lines.join("\n") + "\n"
}

/// Returns the module of a cluster test, and the crate of any other.
fn group_of(cost: &Cost) -> String {
    let first = |path: &str| path.split("::").next().unwrap_or_default().to_owned();
    if cost.binary == LAB_BINARY { first(&cost.test) + "::" } else { first(&cost.binary) }
}

fn by_cost(rows: impl Iterator<Item = Row>) -> impl Iterator<Item = Row> {
    let cost = |row: &Row| row.cpu_s.max(row.wall_s * WAITING_WEIGHT);
    rows.sorted_by(move |a, b| cost(b).total_cmp(&cost(a)))
}

impl Row {
    fn sum<'a>(name: String, costs: impl IntoIterator<Item = &'a Cost>) -> Row {
        costs.into_iter().fold(Row { name, count: 0, cpu_s: 0.0, wall_s: 0.0 }, |row, cost| Row {
            count: row.count + 1,
            cpu_s: row.cpu_s + cost.cpu_s.unwrap_or(0.0),
            wall_s: row.wall_s + cost.wall_s,
            ..row
        })
    }

    fn format(&self) -> String {
        let count = if self.count > 1 { self.count.to_string() } else { String::new() };
        format!("{:8.1} {:8.1} {count:>6}  {}", self.cpu_s, self.wall_s, self.name)
    }
}

const LAB_BINARY: &str = "cluster-tests::lab";
const LISTED_TESTS: usize = 20;

/// A test that waits uses no CPU, but one of the few places for running tests, of which there are about four for each CPU.
const WAITING_WEIGHT: f64 = 0.25;
