//! Clients that compete for job names. A name belongs to one job at a time, and a submission under a taken name reports
//! that job.
//!
//! The jobs never start, so only clients change a name's state: they take it, and hold, resume or cancel its job.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use cluster_tests::history::Action;
use cluster_tests::lab::User;
use cluster_tests::support::Chance;

use super::FIRST;
use super::stage::{Answer, Order, Record, Stage};

/// A client's request about a name. Jobs are identified by their IDs.
#[derive(Clone, Debug)]
pub(super) enum Wish {
    /// Submits a job with this tag under the name.
    Take { tag: String },
    /// Holds or resumes the job.
    Hold { job: u64, held: bool },
    /// Cancels the job, which frees the name.
    Cancel { job: u64 },
    /// Queries which job has the name.
    Look,
}

/// The effect of a request on a name, according to the reply.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deed {
    /// The name was free and now belongs to this job.
    Took(u64),
    /// A submission was refused because this job had the name.
    Was(u64),
    /// The job was held (true) or resumed (false).
    Held(u64, bool),
    /// The job was cancelled.
    Cancelled(u64),
    /// The job had already finished.
    WasOver(u64),
    /// A query returned this owner.
    Seen(Owner),
}

/// The job that has a name, and whether it is held.
pub(super) type Owner = Option<(u64, bool)>;

impl Action for Deed {
    type State = Owner;

    fn apply(&self, owner: &Owner) -> Option<Owner> {
        let job = owner.map(|(job, _)| job);
        match *self {
            Deed::Took(new) => job.is_none().then_some(Some((new, false))),
            Deed::Was(by) => (job == Some(by)).then_some(*owner),
            Deed::Held(its, held) => (job == Some(its)).then_some(Some((its, held))),
            Deed::Cancelled(its) => (job == Some(its)).then_some(None),
            Deed::WasOver(its) => (job != Some(its)).then_some(*owner),
            Deed::Seen(seen) => (*owner == seen).then_some(seen),
        }
    }

    fn only_reads(&self) -> bool {
        matches!(self, Deed::Was(_) | Deed::WasOver(_) | Deed::Seen(_))
    }
}

/// Runs one client, which sends random requests about random names to random servers, and returns its history.
pub(super) fn use_them(stage: &Stage<'_>, client: usize, mut chance: Chance) -> Vec<Record> {
    let mut records = Vec::new();
    // For each name, the job that was last seen to have it.
    let mut known: BTreeMap<String, u64> = BTreeMap::new();
    while stage.goes_on() {
        thread::sleep(PAUSE);
        let name = format!("name-{}-{}", stage.minute(), chance.below(NAMES));
        let wish = match (chance.below(8), known.get(&name)) {
            (0, _) => Wish::Look,
            (1 | 2, Some(&job)) => Wish::Hold { job, held: chance.below(2) == 0 },
            (3 | 4, Some(&job)) => Wish::Cancel { job },
            _ if stage.has_room() => Wish::Take { tag: format!("{client}-{}", records.len()) },
            _ => Wish::Look,
        };
        let record = ask(stage, &name, &wish, &mut chance);
        if let Some(Deed::Took(job) | Deed::Was(job) | Deed::Seen(Some((job, _)))) =
            deed(&wish, &record.answer)
        {
            known.insert(name, job);
        }
        records.push(record);
    }
    records
}

fn ask(stage: &Stage<'_>, name: &str, wish: &Wish, chance: &mut Chance) -> Record {
    let (order, first) = (Order::Name { name: name.to_owned(), wish: wish.clone() }, FIRST.to_string());
    let number;
    let args: &[&str] = match wish {
        Wish::Take { tag } => {
            &["submit", "--name", name, "--after", &first, "--cpus", "0", "--", "true", tag]
        }
        Wish::Hold { job, held } => {
            number = job.to_string();
            &[if *held { "hold" } else { "resume" }, &number]
        }
        Wish::Cancel { job } => {
            number = job.to_string();
            &["cancel", &number]
        }
        Wish::Look => &["jobs", name, "--json"],
    };
    // Names are per user, so all competing clients run as the same user.
    stage.ask(User::Worker, order, args, chance)
}

/// Interprets a reply as an effect on the name, if it implies one. The effect of a submission that got no reply is
/// determined only at the end of the test.
///
/// # Panics
/// If the reply is unexpected.
pub(super) fn deed(wish: &Wish, answer: &Answer) -> Option<Deed> {
    match (wish, answer) {
        (Wish::Take { .. }, Answer::Done(job)) => Some(Deed::Took(job.parse().unwrap())),
        (Wish::Hold { job, held }, Answer::Done(_) | Answer::Unknown) => Some(Deed::Held(*job, *held)),
        (Wish::Cancel { job }, Answer::Done(_) | Answer::Unknown) => Some(Deed::Cancelled(*job)),
        (Wish::Look, Answer::Done(listed)) => {
            let listed: serde_json::Value = serde_json::from_str(listed).unwrap();
            Some(Deed::Seen(owner(&listed["jobs"][0])))
        }
        (Wish::Take { .. } | Wish::Look, Answer::Unknown) => None,
        (Wish::Take { .. }, Answer::Refused(why)) if why.contains(" is named ") => {
            let by = why.split("your job ").nth(1).and_then(|rest| rest.split(' ').next());
            Some(Deed::Was(by.unwrap().parse().unwrap()))
        }
        (Wish::Hold { job, .. } | Wish::Cancel { job }, Answer::Refused(why)) if why.contains(" has already finished") => {
            Some(Deed::WasOver(*job))
        }
        (Wish::Look, Answer::Refused(why)) if why.contains("none of your jobs has this name") => {
            Some(Deed::Seen(None))
        }
        // This server has not learned of the job yet.
        (_, Answer::Refused(why)) if why.contains("no job has this number") => None,
        (wish, Answer::Refused(why)) => panic!("{wish:?}: {why}"),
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
