//! Checks that the clients' replies, the servers' queues and the jobs' own logs are consistent with each other.

use std::collections::BTreeMap;

use cluster_tests::history::{Action, End, Operation, explain};
use cluster_tests::lab::{Lab, LabNode};
use cluster_tests::support::wait_for;

use super::names::{Deed, Wish, deed, owner};
use super::stage::{Answer, Order, Record, ask};
use super::work::RUNS;

/// A job's JSON row, as listed by a server.
type Row = serde_json::Value;

/// Runs all checks after the faults have stopped. `now` must be later than every record.
///
/// # Errors
/// Returns a description of the first inconsistency.
pub(super) fn judge(lab: &Lab, records: &[Record], now: u64) -> Result<(), String> {
    let mut rows = Vec::new();
    wait_for("all jobs to finish", || {
        rows = listed(lab.node(1));
        !rows.is_empty() && rows.iter().all(|row| !is_work(row) || !row["code"].is_null())
    });
    let story = |rows: &[Row]| -> Vec<_> {
        rows.iter().map(|row| ["id", "command", "state"].map(|key| row[key].clone())).collect()
    };
    for node in lab.nodes() {
        wait_for("all servers to list the same queue", || story(&listed(node)) == story(&rows));
    }
    let tags = submitted_once(records, &rows)?;
    let lost = ran_once(lab, records, &rows, &tags)?;
    numbers_go_up(records, &tags)?;
    let names = names_have_one_owner(records, &rows, &tags, now)?;
    let count = |is_it: fn(&Answer) -> bool| records.iter().filter(|record| is_it(&record.answer)).count();
    println!(
        "{} operations: {} acknowledged, {} refused, {} unknown; {} jobs, {lost} lost with their homes; {names} names",
        records.len(),
        count(|answer| matches!(answer, Answer::Done(_))),
        count(|answer| matches!(answer, Answer::Refused(_))),
        count(|answer| *answer == Answer::Unknown),
        rows.len(),
    );
    Ok(())
}

/// Checks that each acknowledged submission created exactly one job with the reported ID, and each with an unknown
/// outcome at most one. Returns the job IDs by tag.
fn submitted_once(records: &[Record], rows: &[Row]) -> Result<BTreeMap<String, u64>, String> {
    let mut tags = BTreeMap::new();
    // Skip the first job, which was submitted before the clients started.
    for row in &rows[1..] {
        let tag =
            row["command"].as_str().and_then(|command| command.split(' ').next_back()).unwrap_or_default();
        if let Some(other) = tags.insert(tag.to_owned(), number(row)) {
            return Err(format!("submission {tag} created two jobs: {other} and {row}"));
        }
    }
    let mut unclaimed = tags.clone();
    for record in records {
        let Some(tag) = tag(record) else { continue };
        let job = unclaimed.remove(tag);
        let is_right = match &record.answer {
            Answer::Done(told) => job.is_some_and(|job| job.to_string() == *told),
            Answer::Refused(_) => job.is_none(),
            Answer::Unknown => true,
        };
        if !is_right {
            return Err(format!("the cluster has job {job:?}, which contradicts {record:?}"));
        }
    }
    if unclaimed.is_empty() { Ok(tags) } else { Err(format!("no client submitted these jobs: {unclaimed:?}")) }
}

/// Checks that each attempt ran exactly once and that the attempts of a job did not overlap. Returns the number of jobs
/// lost with their homes.
fn ran_once(
    lab: &Lab,
    records: &[Record],
    rows: &[Row],
    tags: &BTreeMap<String, u64>,
) -> Result<usize, String> {
    let mut runs: BTreeMap<u64, Vec<(u64, String, String)>> = BTreeMap::new();
    for node in lab.nodes() {
        let text = String::from_utf8(node.read_file(RUNS).unwrap()).unwrap();
        for line in text.lines() {
            let [job, attempt, what, time] = line.split(' ').collect::<Vec<_>>()[..] else {
                return Err(format!("malformed log line at {}: {line}", node.name()));
            };
            let run = (time.parse().unwrap(), attempt.to_owned(), what.to_owned());
            runs.entry(job.parse().unwrap()).or_default().push(run);
        }
    }
    let mut lost = 0;
    for record in records {
        let Order::Work { tag, fails } = &record.order else { continue };
        let Some(job) = tags.get(tag) else { continue };
        let row = rows.iter().find(|row| number(row) == *job).unwrap();
        let mut seen = runs.remove(job).unwrap_or_default();
        seen.sort();
        let seen: Vec<String> =
            seen.into_iter().map(|(_, attempt, what)| format!("{attempt} {what}")).collect();
        let attempts =
            (0..=*fails).flat_map(|attempt| [format!("{attempt} begun"), format!("{attempt} ended")]);
        let expected: Vec<String> = attempts.collect();
        let is_right = match row["state"].as_str() {
            Some("done") => seen == expected,
            // The job's home left the cluster. The job is not rerun, and may have stopped at any point.
            Some("lost") => {
                lost += 1;
                row["note"].as_str().unwrap().contains("left the cluster") && expected.starts_with(&seen)
            }
            _ => false,
        };
        if !is_right {
            return Err(format!("the logged attempts {seen:?} contradict the job {row}"));
        }
    }
    if runs.is_empty() { Ok(lost) } else { Err(format!("these jobs ran but are not in the queue: {runs:?}")) }
}

/// Checks that job IDs have no gaps, and that a job submitted after another was acknowledged has a greater ID.
fn numbers_go_up(records: &[Record], tags: &BTreeMap<String, u64>) -> Result<(), String> {
    let submissions = records.iter().filter_map(|record| Some((record, *tags.get(tag(record)?)?)));
    let numbers = submissions.map(|(record, job)| operation(record, Number(job)));
    explain(&super::FIRST, &numbers.collect::<Vec<_>>()).map_err(|why| format!("job IDs are not linearizable: {why}"))
}

/// Checks that the history of each name is linearizable and ends in the current state. Returns the number of names.
fn names_have_one_owner(
    records: &[Record],
    rows: &[Row],
    tags: &BTreeMap<String, u64>,
    now: u64,
) -> Result<usize, String> {
    let mut names: BTreeMap<&str, Vec<Operation<Deed>>> = BTreeMap::new();
    for record in records {
        let Order::Name { name, wish } = &record.order else { continue };
        let found = match (wish, &record.answer) {
            (Wish::Take { tag }, Answer::Unknown) => tags.get(tag).map(|job| Deed::Took(*job)),
            _ => deed(wish, &record.answer),
        };
        names.entry(name).or_default().extend(found.map(|deed| operation(record, deed)));
    }
    for (name, operations) in &mut names {
        let last = rows.iter().filter(|row| row["name"] == **name).find_map(owner);
        let action = Deed::Seen(last);
        operations.push(Operation {
            action,
            begun: now,
            end: End::At(now),
            server: u64::MAX,
            is_look: false,
        });
        explain(&None, operations).map_err(|why| format!("{name}: {why}"))?;
    }
    Ok(names.len())
}

fn operation<A>(record: &Record, action: A) -> Operation<A> {
    let end = match (&record.answer, tag(record)) {
        (Answer::Unknown, Some(_)) => End::Sometime,
        (Answer::Unknown, None) => End::Perhaps,
        _ => End::At(record.ended),
    };
    let is_look = matches!(record.order, Order::Name { wish: Wish::Look, .. });
    Operation { action, begun: record.begun, end, server: record.server, is_look }
}

/// The assignment of an ID to a job.
#[derive(Debug)]
struct Number(u64);

impl Action for Number {
    /// The last ID that was assigned.
    type State = u64;

    fn apply(&self, last: &u64) -> Option<u64> {
        (self.0 == last + 1).then_some(self.0)
    }

    fn only_reads(&self) -> bool {
        false
    }
}

/// Returns the tag of a submission, or `None` for other requests.
fn tag(record: &Record) -> Option<&String> {
    match &record.order {
        Order::Work { tag, .. } | Order::Name { wish: Wish::Take { tag }, .. } => Some(tag),
        Order::Name { .. } => None,
    }
}

/// Returns all jobs that a server lists, or none if it cannot reply now.
fn listed(node: &LabNode) -> Vec<Row> {
    let listed = ask(node, &["jobs", "--all", "--json"]).map(|listed| listed.output).unwrap_or_default();
    let mut listed: Row = serde_json::from_slice(&listed).unwrap_or_default();
    assert!(listed["more"].as_u64().unwrap_or(0) == 0, "the server's job list is truncated");
    serde_json::from_value(listed["jobs"].take()).unwrap_or_default()
}

fn is_work(row: &Row) -> bool {
    row["command"].as_str().is_some_and(|command| command.starts_with("bash"))
}

fn number(row: &Row) -> u64 {
    row["id"].as_str().unwrap().parse().unwrap()
}
