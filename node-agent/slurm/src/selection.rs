//! Selects tasks by the options that `squeue`, `sacct` and `scancel` have in common.

use std::collections::{HashMap, HashSet};

use cluster::queue::limits::{Limit, TASK_IDS};
use cluster::queue::{ArrayError, TaskArray};
use itertools::Itertools;
use machine::accounts::look_up_user_id;
use machine::exit::Failure;
use protocol::api::details::{DetailedState, DetailsPages, DetailsQuery, TaskDetails};
use protocol::api::job_client::JobClient;

use crate::getopt::{Given, ListError, OptionError};
use crate::task_text::{self, STATES, State};
use crate::values;

/// The conditions that a task must meet. An empty list is no condition.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) query: DetailsQuery,
    pub(crate) states: HashSet<State>,
    partitions: HashSet<String>,
    nodes: HashSet<String>,
    accounts: HashSet<String>,
    /// Whether any condition has been given.
    pub(crate) has_condition: bool,
}

impl Selection {
    /// Applies an option, unless it is no condition.
    pub(crate) fn set(&mut self, given: &Given) -> Result<(), OptionError> {
        let texts = || given.items().map(|items| items.map(str::to_owned).collect::<HashSet<_>>());
        match given.name {
            "jobs" => given.expand("a list of job IDs", |list| add_job_ids(&mut self.query.jobs, list))?,
            "name" | "jobname" => self.query.names.extend(texts()?),
            "me" => self.query.uids.push(rustix::process::geteuid().as_raw()),
            "user" | "uid" => {
                given.check(USERS, self.query.uids.len() + given.items()?.count())?;
                for user in given.items()? {
                    let uid = look_up_user_id(user).or_else(|| user.parse().ok());
                    self.query
                        .uids
                        .push(uid.ok_or_else(|| given.invalid(format!("there is no user {user}")))?);
                }
            }
            "state" | "states" => {
                for name in given.items()?.map(str::to_ascii_uppercase).unique() {
                    let is_named = |(long, short): &State| name == "ALL" || name == *long || name == *short;
                    if !STATES.iter().any(is_named) {
                        return Err(given.invalid(format!("there is no job state {name}")));
                    }
                    self.states.extend(STATES.into_iter().filter(is_named));
                }
            }
            "partition" => self.partitions = texts()?,
            "nodelist" => {
                let names = given
                    .expand("a list of node names", |list| values::expand_host_list(list, values::HOSTS));
                self.nodes = names?.into_iter().collect();
            }
            "account" | "accounts" => (self.accounts, self.query.wants_request) = (texts()?, true),
            _ => return Ok(()),
        }
        self.has_condition = true;
        Ok(())
    }

    /// Starts to fetch the tasks that meet the conditions which the agent checks.
    pub(crate) fn pages(&self) -> DetailsPages {
        DetailsPages::new(self.query.clone())
    }

    /// Checks the conditions that the agent does not.
    pub(crate) fn is_match(&self, task: &TaskDetails) -> bool {
        let has = |list: &HashSet<String>, value: Option<&str>| {
            list.is_empty() || value.is_some_and(|value| list.contains(value))
        };
        (self.states.is_empty() || self.states.contains(&task_text::state(task)))
            && (self.partitions.is_empty()
                || task_text::partition(task).split(',').any(|name| has(&self.partitions, Some(name))))
            && has(&self.nodes, task.home.as_deref())
            && has(&self.accounts, task.request.as_ref().and_then(|request| request.account.as_deref()))
    }
}

/// Appends a list such as `7,8_1,9_[2-4,6]`. `7.batch` selects its job, and any other step nothing, so that `scancel 7.0`
/// does not end the job.
pub(crate) fn add_job_ids(ids: &mut Vec<(u64, Option<u32>)>, list: &str) -> Result<(), ListError> {
    let (known, mut is_bracketed) = (ids.len(), false);
    let items = list.split(|c: char| {
        is_bracketed = c == '[' || is_bracketed && c != ']';
        c == ',' && !is_bracketed
    });
    for id in items.filter(|id| !id.is_empty()) {
        let (id, step) = id.split_once('.').unwrap_or((id, "batch"));
        if step != "batch" {
            TASK_IDS.extend(ids, [(NO_JOB, None)])?;
            continue;
        }
        let (job, indices) = id.split_once('_').unwrap_or((id, "*"));
        let job = job.parse().map_err(|_| ListError::Malformed)?;
        match indices.trim_matches(['[', ']']) {
            "*" => TASK_IDS.extend(ids, [(job, None)])?,
            indices => {
                let array: TaskArray = indices.parse().map_err(|error| match error {
                    ArrayError::TooManyTasks => ListError::LargeArray,
                    _ => ListError::Malformed,
                })?;
                TASK_IDS.extend(ids, array.indices().map(|index| (job, Some(index))))?;
            }
        }
    }
    // An empty list would select all jobs.
    if ids.len() == known { Err(ListError::Malformed) } else { Ok(()) }
}

/// Remembers for the length of one listing whether the jobs that others depend on are unfinished.
#[derive(Default)]
pub(crate) struct Dependencies(HashMap<u64, bool>);

impl Dependencies {
    /// Removes the jobs that have finished from the dependencies of waiting tasks, as Slurm does.
    pub(crate) async fn remove_fulfilled(
        &mut self,
        agent: &mut JobClient,
        tasks: &mut [TaskDetails],
    ) -> Result<(), Failure> {
        let waiting = tasks.iter_mut().filter(|task| task.state == DetailedState::Dependent);
        let requests: Vec<_> = waiting.filter_map(|task| task.request.as_deref_mut()).collect();
        let awaited = requests.iter().flat_map(|request| {
            request
                .after
                .iter()
                .chain(&request.after_any)
                .chain(request.conditions.iter().map(|condition| &condition.job))
        });
        let unknown = awaited.filter(|job| !self.0.contains_key(job));
        let jobs: Vec<_> = unknown.map(|job| (*job, None)).collect();
        if !jobs.is_empty() {
            self.0.extend(jobs.iter().map(|(job, _)| (*job, false)));
            let mut pages = DetailsPages::new(DetailsQuery { jobs, ..DetailsQuery::default() });
            while let Some(unfinished) = pages.fetch(agent).await? {
                self.0.extend(unfinished.iter().map(|task| (task.job, true)));
            }
        }
        let is_unfinished = |job: &u64| self.0.get(job) == Some(&true);
        for request in requests {
            request.after.retain(is_unfinished);
            request.after_any.retain(is_unfinished);
            request.conditions.retain(|condition| is_unfinished(&condition.job));
        }
        Ok(())
    }
}

/// Each user costs a request to the name service.
const USERS: Limit = Limit { max: 1000, what: "users" };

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
        let parse = |list: &str| {
            let mut ids = Vec::new();
            add_job_ids(&mut ids, list).map(|()| ids)
        };
        assert_eq!(parse("7,8_1,9_[2-3,6%2],5.batch,5.0").unwrap(), expected);
        assert_eq!(
            [",", "x", "7_", "7_[3-1]"].map(|list| parse(list).unwrap_err()),
            [ListError::Malformed; 4]
        );
        assert_eq!(parse("1_[0-99999],2_[0-99999]").unwrap().len(), TASK_IDS.max);
        assert!(matches!(parse("1_[0-99999],2_[0-99999],3"), Err(ListError::Limit(_))));
    }
}
