//! Checks that the clients' replies, the servers' queues and the jobs' own logs are consistent with each other.

use std::collections::BTreeMap;

use cluster_tests::history::{Action, Completion, Operation, check_linearizable};
use cluster_tests::lab::{Lab, LabNode};
use cluster_tests::support::wait_for;

use super::names::{NameEffect, NameRequest, effect_of, owner};
use super::scenario::{ClientReply, ClientRequest, Record, run_homing};
use super::work::RUN_LOG;

/// A job's JSON row, as listed by a server.
type Row = serde_json::Value;

/// Runs all checks after the faults have stopped. `now` must be later than every record.
///
/// # Errors
/// Returns a description of the first inconsistency.
pub(super) fn check_consistency(lab: &Lab, records: &[Record], now: u64) -> Result<(), String> {
    let mut rows = Vec::new();
    wait_for("all jobs to finish", || {
        rows = list_jobs(lab.node(1));
        !rows.is_empty() && rows.iter().all(|row| !is_work(row) || !row["code"].is_null())
    });
    let summarize = |rows: &[Row]| -> Vec<_> {
        rows.iter().map(|row| ["id", "command", "state"].map(|key| row[key].clone())).collect()
    };
    for node in lab.nodes() {
        wait_for("all servers to list the same queue", || summarize(&list_jobs(node)) == summarize(&rows));
    }
    let tags = check_submitted_once(records, &rows)?;
    let lost = check_ran_once(lab, records, &rows, &tags)?;
    check_ids_are_sequential(records, &tags)?;
    let names = check_names_are_linearizable(records, &rows, &tags, now)?;
    let count = |predicate: fn(&ClientReply) -> bool| {
        records.iter().filter(|record| predicate(&record.reply)).count()
    };
    println!(
        "{} operations: {} acknowledged, {} refused, {} unknown; {} jobs, {lost} lost with their homes; {names} names",
        records.len(),
        count(|reply| matches!(reply, ClientReply::Done(_))),
        count(|reply| matches!(reply, ClientReply::Refused(_))),
        count(|reply| *reply == ClientReply::Unknown),
        rows.len(),
    );
    // A history in which every outcome is unknown is consistent too.
    let done = rows.iter().filter(|row| is_work(row) && row["state"] == "done").count();
    let acknowledged = count(|reply| matches!(reply, ClientReply::Done(_)));
    if done.min(acknowledged) < SUCCESSES_MIN {
        return Err(format!("only {acknowledged} operations were acknowledged, and {done} jobs are done"));
    }
    Ok(())
}

/// Checks that each acknowledged submission created exactly one job with the reported ID, and each with an unknown
/// outcome at most one. Returns the job IDs by tag.
fn check_submitted_once(records: &[Record], rows: &[Row]) -> Result<BTreeMap<String, u64>, String> {
    let mut tags = BTreeMap::new();
    // Skip the first job, which was submitted before the clients started.
    for row in &rows[1..] {
        let tag =
            row["command"].as_str().and_then(|command| command.split(' ').next_back()).unwrap_or_default();
        if let Some(other) = tags.insert(tag.to_owned(), job_id(row)) {
            return Err(format!("submission {tag} created two jobs: {other} and {row}"));
        }
    }
    let mut unclaimed = tags.clone();
    for record in records {
        let Some(tag) = tag(record) else { continue };
        let job = unclaimed.remove(tag);
        let is_consistent = match &record.reply {
            ClientReply::Done(reported_id) => job.is_some_and(|job| job.to_string() == *reported_id),
            ClientReply::Refused(_) => job.is_none(),
            ClientReply::Unknown => true,
        };
        if !is_consistent {
            return Err(format!("the cluster has job {job:?}, which contradicts {record:?}"));
        }
    }
    if unclaimed.is_empty() {
        Ok(tags)
    } else {
        Err(format!("no client submitted these jobs: {unclaimed:?}"))
    }
}

/// Checks that each attempt ran exactly once and that the attempts of a job did not overlap. Returns the number of jobs
/// lost with their homes.
fn check_ran_once(
    lab: &Lab,
    records: &[Record],
    rows: &[Row],
    tags: &BTreeMap<String, u64>,
) -> Result<usize, String> {
    let mut runs: BTreeMap<u64, Vec<(u64, String, String)>> = BTreeMap::new();
    for node in lab.nodes() {
        let text = String::from_utf8(node.read_file(RUN_LOG).unwrap()).unwrap();
        for line in text.lines() {
            let [job, attempt, event, time] = line.split(' ').collect::<Vec<_>>()[..] else {
                return Err(format!("malformed log line at {}: {line}", node.name()));
            };
            let run = (time.parse().unwrap(), attempt.to_owned(), event.to_owned());
            runs.entry(job.parse().unwrap()).or_default().push(run);
        }
    }
    let mut lost = 0;
    for record in records {
        let ClientRequest::Work { tag, fails } = &record.request else { continue };
        let Some(job) = tags.get(tag) else { continue };
        let row = rows.iter().find(|row| job_id(row) == *job).unwrap();
        let mut seen = runs.remove(job).unwrap_or_default();
        seen.sort();
        let seen: Vec<String> =
            seen.into_iter().map(|(_, attempt, event)| format!("{attempt} {event}")).collect();
        let attempts =
            (0..=*fails).flat_map(|attempt| [format!("{attempt} begun"), format!("{attempt} ended")]);
        let expected: Vec<String> = attempts.collect();
        let is_consistent = match row["state"].as_str() {
            Some("done") => seen == expected,
            // The job's home left the cluster. The job is not rerun, and may have stopped at any point.
            Some("lost") => {
                lost += 1;
                row["note"].as_str().unwrap().contains("left the cluster") && expected.starts_with(&seen)
            }
            _ => false,
        };
        if !is_consistent {
            return Err(format!("the logged attempts {seen:?} contradict the job {row}"));
        }
    }
    if runs.is_empty() { Ok(lost) } else { Err(format!("these jobs ran but are not in the queue: {runs:?}")) }
}

/// Checks that job IDs have no gaps, and that a job submitted after another was acknowledged has a greater ID.
fn check_ids_are_sequential(records: &[Record], tags: &BTreeMap<String, u64>) -> Result<(), String> {
    let submissions = records.iter().filter_map(|record| Some((record, *tags.get(tag(record)?)?)));
    let numbers = submissions.map(|(record, job)| operation(record, AssignId(job)));
    check_linearizable(&super::FIRST_JOB, &numbers.collect::<Vec<_>>())
        .map_err(|reason| format!("job IDs are not linearizable: {reason}"))
}

/// Checks that the history of each name is linearizable and ends in the current state. Returns the number of names.
fn check_names_are_linearizable(
    records: &[Record],
    rows: &[Row],
    tags: &BTreeMap<String, u64>,
    now: u64,
) -> Result<usize, String> {
    let mut names: BTreeMap<&str, Vec<Operation<NameEffect>>> = BTreeMap::new();
    for record in records {
        let ClientRequest::Name { name, request } = &record.request else { continue };
        let found = match (request, &record.reply) {
            (NameRequest::Take { tag }, ClientReply::Unknown) => {
                tags.get(tag).map(|job| NameEffect::Took(*job))
            }
            _ => effect_of(request, &record.reply),
        };
        names.entry(name).or_default().extend(found.map(|effect| operation(record, effect)));
    }
    for (name, operations) in &mut names {
        let last = rows.iter().filter(|row| row["name"] == **name).find_map(owner);
        let action = NameEffect::Observed(last);
        operations.push(Operation {
            action,
            started: now,
            end: Completion::At(now),
            server: u64::MAX,
            is_local_read: false,
        });
        check_linearizable(&None, operations).map_err(|reason| {
            operations.sort_by_key(|operation| operation.started);
            let history: Vec<String> =
                operations.iter().map(|operation| format!("{operation:?}\n")).collect();
            format!("{name}: {reason}\nthe whole history:\n{}", history.concat())
        })?;
    }
    Ok(names.len())
}

fn operation<A>(record: &Record, action: A) -> Operation<A> {
    let end = match (&record.reply, tag(record)) {
        (ClientReply::Unknown, Some(_)) => Completion::UnknownTime,
        (ClientReply::Unknown, None) => Completion::Indeterminate,
        _ => Completion::At(record.ended),
    };
    let is_local_read = matches!(record.request, ClientRequest::Name { request: NameRequest::Query, .. });
    Operation { action, started: record.begun, end, server: record.server, is_local_read }
}

/// The assignment of an ID to a job.
#[derive(Debug)]
struct AssignId(u64);

impl Action for AssignId {
    /// The last ID that was assigned.
    type State = u64;

    fn apply(&self, last: &u64) -> Option<u64> {
        (self.0 == last + 1).then_some(self.0)
    }

    fn is_read_only(&self) -> bool {
        false
    }
}

/// Returns the tag of a submission, or `None` for other requests.
fn tag(record: &Record) -> Option<&String> {
    match &record.request {
        ClientRequest::Work { tag, .. } | ClientRequest::Name { request: NameRequest::Take { tag }, .. } => {
            Some(tag)
        }
        ClientRequest::Name { .. } => None,
    }
}

/// Returns all jobs that a server lists, or none if it cannot reply now.
fn list_jobs(node: &LabNode) -> Vec<Row> {
    let listed =
        run_homing(node, &["jobs", "--all", "--json"]).map(|listed| listed.output).unwrap_or_default();
    let mut listed: Row = serde_json::from_slice(&listed).unwrap_or_default();
    assert!(listed["more"].as_u64().unwrap_or(0) == 0, "the server's job list is truncated");
    serde_json::from_value(listed["jobs"].take()).unwrap_or_default()
}

fn is_work(row: &Row) -> bool {
    row["command"].as_str().is_some_and(|command| command.starts_with("bash"))
}

fn job_id(row: &Row) -> u64 {
    row["id"].as_str().unwrap().parse().unwrap()
}

const SUCCESSES_MIN: usize = 10;
