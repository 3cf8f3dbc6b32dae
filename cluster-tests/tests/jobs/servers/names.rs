//! Clients that compete for job names. A name belongs to one job at a time, and a submission under a taken name reports
//! that job.
//!
//! The jobs never start, so only clients change a name's state: they take it, and hold, resume or cancel its job.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use cluster_tests::history::Action;
use cluster_tests::lab::User;
use cluster_tests::support::Rng;

use super::FIRST_JOB;
use super::scenario::{ClientReply, ClientRequest, FaultScenario, REMOVED_REASON, Record};

/// A client's request about a name. Jobs are identified by their IDs.
#[derive(Clone, Debug)]
pub(super) enum NameRequest {
    /// Submits a job with this tag under the name.
    Take { tag: String },
    /// Holds or resumes the job.
    Hold { job: u64, held: bool },
    /// Cancels the job, which frees the name.
    Cancel { job: u64 },
    /// Queries which job has the name.
    Query,
}

/// The effect of a request on a name, according to the reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum NameEffect {
    /// The name was free and now belongs to this job.
    Took(u64),
    /// A submission was refused because this job had the name.
    TakenBy(u64),
    /// The job was held (true) or resumed (false).
    Held(u64, bool),
    /// The job was cancelled.
    Cancelled(u64),
    /// The job had already finished.
    AlreadyFinished(u64),
    /// A query returned this owner.
    Observed(Owner),
}

/// The job that has a name, and whether it is held.
pub(super) type Owner = Option<(u64, bool)>;

impl Action for NameEffect {
    type State = Owner;

    fn apply(&self, owner: &Owner) -> Option<Owner> {
        let job = owner.map(|(job, _)| job);
        match *self {
            NameEffect::Took(new) => job.is_none().then_some(Some((new, false))),
            NameEffect::TakenBy(owner_id) => (job == Some(owner_id)).then_some(*owner),
            NameEffect::Held(id, held) => (job == Some(id)).then_some(Some((id, held))),
            NameEffect::Cancelled(id) => (job == Some(id)).then_some(None),
            NameEffect::AlreadyFinished(id) => (job != Some(id)).then_some(*owner),
            NameEffect::Observed(seen) => (*owner == seen).then_some(seen),
        }
    }

    fn is_read_only(&self) -> bool {
        matches!(self, NameEffect::TakenBy(_) | NameEffect::AlreadyFinished(_) | NameEffect::Observed(_))
    }
}

/// Runs one client, which sends random requests about random names to random servers, and returns its history.
pub(super) fn run_name_client(scenario: &FaultScenario<'_>, client: usize, mut rng: Rng) -> Vec<Record> {
    let mut records = Vec::new();
    // For each name, the job that was last seen to have it.
    let mut last_owners: BTreeMap<String, u64> = BTreeMap::new();
    while scenario.is_running() {
        thread::sleep(PAUSE);
        let name = format!("name-{}-{}", scenario.minute(), rng.below(NAMES));
        let request = match (rng.below(8), last_owners.get(&name)) {
            (0, _) => NameRequest::Query,
            (1 | 2, Some(&job)) => NameRequest::Hold { job, held: rng.below(2) == 0 },
            (3 | 4, Some(&job)) => NameRequest::Cancel { job },
            _ if scenario.may_submit() => NameRequest::Take { tag: format!("{client}-{}", records.len()) },
            _ => NameRequest::Query,
        };
        let record = send_request(scenario, &name, &request, &mut rng);
        if let Some(NameEffect::Took(job) | NameEffect::TakenBy(job) | NameEffect::Observed(Some((job, _)))) =
            effect_of(&request, &record.reply)
        {
            last_owners.insert(name, job);
        }
        records.push(record);
    }
    records
}

fn send_request(scenario: &FaultScenario<'_>, name: &str, request: &NameRequest, rng: &mut Rng) -> Record {
    let (client_request, first) =
        (ClientRequest::Name { name: name.to_owned(), request: request.clone() }, FIRST_JOB.to_string());
    let number;
    let args: &[&str] = match request {
        NameRequest::Take { tag } => {
            &["submit", "--name", name, "--after", &first, "--cpus", "0", "--", "true", tag]
        }
        NameRequest::Hold { job, held } => {
            number = job.to_string();
            &[if *held { "hold" } else { "resume" }, &number]
        }
        NameRequest::Cancel { job } => {
            number = job.to_string();
            &["cancel", &number]
        }
        NameRequest::Query => &["jobs", name, "--json"],
    };
    // Names are per user, so all competing clients run as the same user.
    scenario.send_request(User::Worker, client_request, args, rng)
}

/// Interprets a reply as an effect on the name, if it implies one. The effect of a submission that got no reply is
/// determined only at the end of the test.
///
/// # Panics
/// If the reply is unexpected.
pub(super) fn effect_of(request: &NameRequest, reply: &ClientReply) -> Option<NameEffect> {
    match (request, reply) {
        (NameRequest::Take { .. }, ClientReply::Done(job)) => Some(NameEffect::Took(job.parse().unwrap())),
        (NameRequest::Hold { job, held }, ClientReply::Done(_) | ClientReply::Unknown) => {
            Some(NameEffect::Held(*job, *held))
        }
        (NameRequest::Cancel { job }, ClientReply::Done(_) | ClientReply::Unknown) => {
            Some(NameEffect::Cancelled(*job))
        }
        (NameRequest::Query, ClientReply::Done(listed)) => {
            let listed: serde_json::Value = serde_json::from_str(listed).unwrap();
            Some(NameEffect::Observed(owner(&listed["jobs"][0])))
        }
        (NameRequest::Take { .. } | NameRequest::Query, ClientReply::Unknown) => None,
        (NameRequest::Take { .. }, ClientReply::Refused(reason)) if reason.contains(" is named ") => {
            let owner_id = reason.split("your job ").nth(1).and_then(|rest| rest.split(' ').next());
            Some(NameEffect::TakenBy(owner_id.unwrap().parse().unwrap()))
        }
        (NameRequest::Hold { job, .. } | NameRequest::Cancel { job }, ClientReply::Refused(reason))
            if reason.contains(" has already finished") =>
        {
            Some(NameEffect::AlreadyFinished(*job))
        }
        (NameRequest::Query, ClientReply::Refused(reason))
            if reason.contains("none of your jobs has this name") =>
        {
            Some(NameEffect::Observed(None))
        }
        (NameRequest::Take { .. }, ClientReply::Refused(reason)) if reason.contains(REMOVED_REASON) => None,
        // This server has not learned of the job yet.
        (_, ClientReply::Refused(reason)) if reason.contains("no job has this number") => None,
        (request, ClientReply::Refused(reason)) => panic!("{request:?}: {reason}"),
    }
}

/// Returns a name's owner, given the JSON row of the last job that had the name.
pub(super) fn owner(row: &serde_json::Value) -> Owner {
    let held = match row["state"].as_str().unwrap() {
        "held" => true,
        "waiting" => false,
        _ => return None,
    };
    Some((row["id"].as_str().unwrap().parse().unwrap(), held))
}

/// Number of names in use at a time. A new set is used every minute.
const NAMES: usize = 3;

/// Pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(200);
