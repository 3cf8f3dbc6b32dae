//! Names of jobs: each belongs to one job at a time, and whoever asks for one that is taken is told by whom.
//!
//! The jobs never start, so a name is an object that only clients change: it is taken, held, let go on, and cancelled.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use cluster_tests::history::Action;
use cluster_tests::lab::User;
use cluster_tests::support::Chance;

use super::FIRST;
use super::stage::{Answer, Order, Record, Stage};

/// What a client wants of a name; jobs are meant by their numbers.
#[derive(Clone, Debug)]
pub(super) enum Wish {
    /// Submit a job of this tag under the name.
    Take { tag: String },
    /// Hold the job, or let it go on.
    Hold { job: u64, held: bool },
    /// End it: the name is free.
    Cancel { job: u64 },
    /// See whose the name is.
    Look,
}

/// What has happened to a name, as somebody was told.
#[derive(Clone, Copy, Debug)]
pub(super) enum Deed {
    /// It was free, and belongs to this job.
    Took(u64),
    /// It belonged to this job when somebody else wanted it.
    Was(u64),
    /// The job was held, or let go on.
    Held(u64, bool),
    /// The job is over.
    Cancelled(u64),
    /// The job was over before.
    WasOver(u64),
    /// This was seen.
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

/// Does one thing after the other to any name, at any server.
pub(super) fn use_them(stage: &Stage<'_>, client: usize, mut chance: Chance) -> Vec<Record> {
    let mut records = Vec::new();
    // By name: the job that was last seen to have it.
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
    // Names are per user, so the clients that compete for them are one user.
    stage.ask(User::Worker, order, args, chance)
}

/// What an answer says about a name; none if it says nothing. What a submission without an answer has done is seen only
/// in the end.
///
/// # Panics
/// If the answer is none that there should be.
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
        (Wish::Hold { job, .. } | Wish::Cancel { job }, Answer::Refused(why)) if why.contains(" is over") => {
            Some(Deed::WasOver(*job))
        }
        (Wish::Look, Answer::Refused(why)) if why.contains("none of your jobs has this name") => {
            Some(Deed::Seen(None))
        }
        // This server has not heard of the job yet.
        (_, Answer::Refused(why)) if why.contains("no job has this number") => None,
        (wish, Answer::Refused(why)) => panic!("{wish:?}: {why}"),
    }
}

/// Whose a name is, by the row of the last job that had it.
pub(super) fn owner(row: &serde_json::Value) -> Owner {
    let held = match row["state"].as_str().unwrap() {
        "held" => true,
        "waiting" => false,
        _ => return None,
    };
    Some((row["id"].as_str().unwrap().parse().unwrap(), held))
}

/// At a time; every minute has others.
const NAMES: usize = 3;

/// Between two orders of one client.
const PAUSE: Duration = Duration::from_millis(200);
