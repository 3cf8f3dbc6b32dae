//! Selects tasks by the options that `squeue`, `sacct` and `scancel` have in common.

use std::collections::HashSet;

use cluster::queue::TaskArray;
use machine::accounts::look_up_user_id;
use machine::exit::Failure;
use protocol::api::details::{DetailedState, DetailsQuery, TaskDetails};
use protocol::api::job_client::JobClient;

use crate::getopt::{Given, OptionError};
use crate::task_text::{self, STATES, State};
use crate::values;

/// The conditions that a task must meet. An empty list is no condition.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) query: DetailsQuery,
    pub(crate) states: Vec<State>,
    partitions: Vec<String>,
    nodes: Vec<String>,
    accounts: Vec<String>,
    /// Whether any condition has been given.
    pub(crate) has_condition: bool,
}

impl Selection {
    /// Applies an option, unless it is no condition.
    pub(crate) fn set(&mut self, given: &Given) -> Result<(), OptionError> {
        let texts = || given.items().map(|items| items.map(str::to_owned).collect::<Vec<_>>());
        match given.name {
            "jobs" => self.query.jobs.extend(given.parse("a list of job IDs", parse_job_ids)?),
            "name" | "jobname" => self.query.names.extend(texts()?),
            "me" => self.query.uids.push(rustix::process::geteuid().as_raw()),
            "user" | "uid" => {
                for user in given.items()? {
                    let uid = look_up_user_id(user).or_else(|| user.parse().ok());
                    self.query
                        .uids
                        .push(uid.ok_or_else(|| given.invalid(format!("there is no user {user}")))?);
                }
            }
            "state" | "states" => {
                for name in given.items()?.map(str::to_ascii_uppercase) {
                    let known = self.states.len();
                    let is_named = |(long, short): &State| name == "ALL" || name == *long || name == *short;
                    self.states.extend(STATES.into_iter().filter(is_named));
                    if self.states.len() == known {
                        return Err(given.invalid(format!("there is no job state {name}")));
                    }
                }
            }
            "partition" => self.partitions = texts()?,
            "nodelist" => self.nodes = given.parse("a list of node names", values::expand_host_list)?,
            "account" | "accounts" => (self.accounts, self.query.wants_request) = (texts()?, true),
            _ => return Ok(()),
        }
        self.has_condition = true;
        Ok(())
    }

    pub(crate) async fn fetch(&self, agent: &mut JobClient) -> Result<Vec<TaskDetails>, Failure> {
        let mut tasks = agent.details(&self.query).await?;
        tasks.retain(|task| self.is_match(task));
        Ok(tasks)
    }

    /// Checks the conditions that the agent does not.
    pub(crate) fn is_match(&self, task: &TaskDetails) -> bool {
        let has = |list: &[String], value: Option<&str>| {
            list.is_empty() || list.iter().any(|item| Some(&**item) == value)
        };
        (self.states.is_empty() || self.states.contains(&task_text::state(task)))
            && (self.partitions.is_empty()
                || task_text::partition(task).split(',').any(|name| has(&self.partitions, Some(name))))
            && has(&self.nodes, task.home.as_deref())
            && has(&self.accounts, task.request.as_ref().and_then(|request| request.account.as_deref()))
    }
}

/// Parses a list such as `7,8_1,9_[2-4,6]`. `7.batch` selects its job, and any other step nothing, because it is not recorded.
pub(crate) fn parse_job_ids(list: &str) -> Option<Vec<(u64, Option<u32>)>> {
    let (mut ids, mut is_bracketed) = (Vec::new(), false);
    let items = list.split(|c: char| {
        is_bracketed = c == '[' || is_bracketed && c != ']';
        c == ',' && !is_bracketed
    });
    for id in items.filter(|id| !id.is_empty()) {
        let (id, step) = id.split_once('.').unwrap_or((id, "batch"));
        if step != "batch" {
            ids.push((NO_JOB, None));
            continue;
        }
        let (job, indices) = id.split_once('_').unwrap_or((id, "*"));
        let job = job.parse().ok()?;
        match indices.trim_matches(['[', ']']) {
            "*" => ids.push((job, None)),
            indices => {
                ids.extend(indices.parse::<TaskArray>().ok()?.indices().map(|index| (job, Some(index))))
            }
        }
    }
    // An empty list would select all jobs.
    Some(ids).filter(|ids| !ids.is_empty())
}

/// Removes the jobs that have finished from the dependencies of waiting tasks, as Slurm does.
pub(crate) async fn remove_fulfilled_dependencies(
    agent: &mut JobClient,
    tasks: &mut [TaskDetails],
) -> Result<(), Failure> {
    let waiting = tasks.iter_mut().filter(|task| task.state == DetailedState::Dependent);
    let requests = waiting.filter_map(|task| task.request.as_deref_mut());
    let lists: Vec<_> = requests.flat_map(|request| [&mut request.after, &mut request.after_any]).collect();
    let jobs: Vec<_> = lists.iter().flat_map(|list| list.iter().map(|job| (*job, None))).collect();
    if !jobs.is_empty() {
        let unfinished = agent.details(&DetailsQuery { jobs, ..DetailsQuery::default() }).await?;
        let unfinished: HashSet<u64> = unfinished.iter().map(|task| task.job).collect();
        lists.into_iter().for_each(|list| list.retain(|job| unfinished.contains(job)));
    }
    Ok(())
}

/// A number that no job has.
const NO_JOB: u64 = 0;

/// How long `squeue` and `scontrol` show a job after its end: Slurm's `MinJobAge`.
pub(crate) const LISTED_AFTER_END_MS: u64 = 300_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_ids_have_lists_and_ranges() {
        let expected =
            [(7, None), (8, Some(1)), (9, Some(2)), (9, Some(3)), (9, Some(6)), (5, None), (NO_JOB, None)];
        assert_eq!(parse_job_ids("7,8_1,9_[2-3,6%2],5.batch,5.0").unwrap(), expected);
        assert_eq!([",", "x", "7_", "7_[3-1]"].map(parse_job_ids), [None, None, None, None]);
    }
}
