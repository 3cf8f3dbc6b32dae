//! Tests of the queue, including random command sequences that must preserve its invariants.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

const NODES: [NodeId; 3] = [NodeId([1; 32]), NodeId([2; 32]), NodeId([3; 32])];
const ANA: u32 = 1000;

fn submission(spec: JobSpec) -> Submission {
    let owner = JobOwner { uid: ANA, gid: ANA, groups: vec![], name: None };
    Submission { owner, origin: NODES[0], spec, at_unix_ms: 1 }
}

fn spec() -> JobSpec {
    JobSpec::new(vec![b"/bin/true".to_vec()], b"/".to_vec(), Home::Any)
}

fn root() -> ExecEnvironment {
    ExecEnvironment::in_dir(b"/".to_vec())
}

fn submit(queue: &mut Queue, spec: JobSpec) -> Result<u64, Refused> {
    match queue.apply(Command::Submit(Box::new(submission(spec))))? {
        Reply::Submitted { job } => Ok(job),
        Reply::Done => panic!("expected a job number"),
    }
}

fn take(queue: &mut Queue, job: u64, index: u32, attempt: u32) -> Result<Reply, Refused> {
    let task = TaskId { job, index };
    queue.apply(Command::Claim { task, attempt, node: NODES[0], at_unix_ms: 2 })
}

fn end(queue: &mut Queue, job: u64, index: u32, attempt: u32, end: AttemptEnd) -> Result<Reply, Refused> {
    let task = TaskId { job, index };
    queue.apply(Command::Ended {
        task,
        attempt,
        node: NODES[0],
        end,
        at_unix_ms: 3,
        usage: Default::default(),
        claimed_unix_ms: None,
    })
}

fn cancel(queue: &mut Queue, job: u64, index: Option<u32>) -> Result<Reply, Refused> {
    queue.apply(Command::Cancel { job, index, by: ANA, at_unix_ms: 4 })
}

#[test]
fn a_job_runs_once_and_its_status_stays() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, spec()).unwrap();
    take(&mut queue, job, 0, 0).unwrap();
    assert_eq!(take(&mut queue, job, 0, 0), Ok(Reply::Done), "the same home may repeat its claim");
    let task = TaskId { job, index: 0 };
    let elsewhere = Command::Claim { task, attempt: 0, node: NODES[1], at_unix_ms: 2 };
    assert!(matches!(queue.apply(elsewhere), Err(Refused::Stale { .. })));
    let not_home = Command::Ended {
        task,
        attempt: 0,
        node: NODES[1],
        end: AttemptEnd::Exit(0),
        at_unix_ms: 2,
        usage: Default::default(),
        claimed_unix_ms: None,
    };
    assert!(matches!(queue.apply(not_home), Err(Refused::Stale { .. })));
    end(&mut queue, job, 0, 0, AttemptEnd::Exit(3)).unwrap();
    assert!(matches!(end(&mut queue, job, 0, 0, AttemptEnd::Exit(0)), Err(Refused::Stale { .. })));
    assert_eq!(queue.job(job).unwrap().result(), Some(&AttemptEnd::Exit(3)));
    assert!(matches!(take(&mut queue, job, 0, 0), Err(Refused::Stale { .. })));
}

#[test]
fn only_the_current_claim_of_an_unstarted_task_can_be_undone() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, spec()).unwrap();
    let task = TaskId { job, index: 0 };
    let unclaim = |node, claimed_unix_ms| Command::Unclaim { task, attempt: 0, node, claimed_unix_ms };
    take(&mut queue, job, 0, 0).unwrap();
    assert!(queue.apply(unclaim(NODES[1], 2)).is_err(), "the claim of another node");
    assert!(queue.apply(unclaim(NODES[0], 1)).is_err(), "an earlier claim");
    queue.apply(unclaim(NODES[0], 2)).unwrap();
    assert_eq!(queue.job(job).unwrap().waiting_tasks().collect::<Vec<_>>(), [(task, 0)]);
    take(&mut queue, job, 0, 0).unwrap();
    cancel(&mut queue, job, None).unwrap();
    assert!(queue.apply(unclaim(NODES[0], 2)).is_err(), "a cancelled task must not wait again");
}

#[test]
fn a_claim_that_is_cancelled_before_its_start_leaves_no_usage() {
    for (format, has_home) in [(StorageFormat::V1, true), (StorageFormat::V2, false)] {
        let mut queue = Queue::default();
        queue.raise_format(format);
        let job = submit(&mut queue, JobSpec { array: TaskArray::with_count(3, None), ..spec() }).unwrap();
        take(&mut queue, job, 0, 0).unwrap();
        cancel(&mut queue, job, None).unwrap();
        end(&mut queue, job, 0, 0, AttemptEnd::Cancelled { reason: "before it was started".into() }).unwrap();
        check(&queue);
        let job = queue.job(job).unwrap();
        assert!(job.is_finished());
        assert_eq!(job.task_result(0), job.task_result(1));
        assert_eq!(job.stored_task(0).unwrap().state.last_home().is_some(), has_home);
        assert_eq!((job.recorded_usage(Some(0)), job.recorded_usage(None)), (None, None));
        assert_eq!(queue.ledger(), Queue::default().ledger());
        assert!(queue.shares(5).is_empty());
    }
}

#[test]
fn an_attempt_is_charged_the_greater_of_its_reserved_and_its_used_cores() {
    use StorageFormat::{V2, V3};
    for (format, home_cpu_ms, charged_ms) in [(V3, 500, 2000), (V3, 8000, 8000), (V2, 8000, 2000)] {
        let mut queue = Queue::default();
        queue.raise_format(format);
        let job = submit(&mut queue, JobSpec { cpus: 2, ..spec() }).unwrap();
        take(&mut queue, job, 0, 0).unwrap();
        let (task, node, end) = (TaskId { job, index: 0 }, NODES[0], AttemptEnd::Exit(0));
        let usage = AttemptUsage { started_unix_ms: Some(1000), home_cpu_ms, ..AttemptUsage::default() };
        let ended =
            Command::Ended { task, attempt: 0, node, end, at_unix_ms: 2000, usage, claimed_unix_ms: None };
        queue.apply(ended).unwrap();
        let (_, share) = queue.shares(2000).pop_first().unwrap();
        assert!(share.usage_core_ms.abs_diff(charged_ms) < 10, "{share:?} at {format:?}");
    }
}

#[test]
fn a_delayed_end_does_not_end_a_later_claim() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobSpec { restart: Restart::Always, ..spec() }).unwrap();
    let (task, attempt, node) = (TaskId { job, index: 0 }, 0, NODES[0]);
    let ended = |end, claimed_unix_ms| {
        let usage = AttemptUsage::default();
        Command::Ended { task, attempt, node, end, at_unix_ms: 9, usage, claimed_unix_ms }
    };
    queue.apply(Command::Claim { task, attempt, node, at_unix_ms: 2 }).unwrap();
    let delayed = ended(AttemptEnd::Lost { reason: "its home was restarted".into() }, Some(2));
    queue.apply(Command::Unclaim { task, attempt, node, claimed_unix_ms: 2 }).unwrap();
    queue.apply(Command::Claim { task, attempt, node, at_unix_ms: 5 }).unwrap();
    let before = queue.clone();
    assert!(matches!(queue.apply(delayed), Err(Refused::Stale { .. })));
    assert_eq!(queue, before);
    queue.apply(ended(AttemptEnd::Exit(0), Some(5))).unwrap();
    assert_eq!(queue.job(job).unwrap().result(), Some(&AttemptEnd::Exit(0)));
}

#[test]
fn a_failed_task_is_retried_as_often_as_requested() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobSpec { retries: 2, ..spec() }).unwrap();
    for attempt in 0..3 {
        assert_eq!(queue.startable_jobs().len(), 1);
        take(&mut queue, job, 0, attempt).unwrap();
        end(&mut queue, job, 0, attempt, AttemptEnd::Exit(1)).unwrap();
        assert!(matches!(take(&mut queue, job, 0, attempt), Err(Refused::Stale { .. })));
    }
    assert!(queue.startable_jobs().is_empty());
    assert_eq!(queue.job(job).unwrap().result(), Some(&AttemptEnd::Exit(1)));
}

#[test]
fn a_lost_task_is_restarted_only_with_restart_always() {
    let lost = || AttemptEnd::Lost { reason: "its home was restarted".into() };
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobSpec { retries: 9, ..spec() }).unwrap();
    take(&mut queue, job, 0, 0).unwrap();
    end(&mut queue, job, 0, 0, lost()).unwrap();
    assert_eq!(queue.job(job).unwrap().result().map(AttemptEnd::exit_code), Some(75));
    let job = submit(&mut queue, JobSpec { restart: Restart::Always, ..spec() }).unwrap();
    for attempt in 0..5 {
        take(&mut queue, job, 0, attempt).unwrap();
        end(&mut queue, job, 0, attempt, lost()).unwrap();
    }
    take(&mut queue, job, 0, 5).unwrap();
    end(&mut queue, job, 0, 5, AttemptEnd::Exit(1)).unwrap();
    assert_eq!(
        queue.job(job).unwrap().result(),
        Some(&AttemptEnd::Exit(1)),
        "lost attempts do not count as retries"
    );
}

#[test]
fn dependents_start_or_are_cancelled_when_a_job_ends() {
    let mut queue = Queue::default();
    let first = submit(&mut queue, spec()).unwrap();
    let after = |job, any_end| JobSpec { after: vec![Dependency { job, any_end }], ..spec() };
    let second = submit(&mut queue, after(first, false)).unwrap();
    let third = submit(&mut queue, after(second, false)).unwrap();
    let anyway = submit(&mut queue, after(second, true)).unwrap();
    assert_eq!(queue.startable_jobs().iter().map(|(job, _)| job.id).collect::<Vec<_>>(), [first]);
    assert!(matches!(take(&mut queue, second, 0, 0), Err(Refused::Stale { .. })));
    take(&mut queue, first, 0, 0).unwrap();
    end(&mut queue, first, 0, 0, AttemptEnd::Signal(9)).unwrap();
    for job in [second, third] {
        let Some(AttemptEnd::Cancelled { reason }) = queue.job(job).unwrap().result() else {
            panic!("{queue:?}")
        };
        assert!(reason.contains("which it waits for"), "{reason}");
    }
    assert_eq!(queue.startable_jobs().iter().map(|(job, _)| job.id).collect::<Vec<_>>(), [anyway]);
    assert!(matches!(submit(&mut queue, after(first, false)), Err(Refused::DependencyFailed { .. })));
    assert!(matches!(submit(&mut queue, after(99, true)), Err(Refused::NoSuchJob { .. })));
}

#[test]
fn an_array_respects_its_concurrency_limit() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobSpec { array: Some("2-20:2%3".parse().unwrap()), ..spec() }).unwrap();
    let mut seen = BTreeSet::new();
    while let [(ready, count)] = queue.startable_jobs().as_slice() {
        let count = usize::try_from(*count).unwrap();
        let now: Vec<u32> = ready.waiting_tasks().take(count).map(|(task, _)| task.index).collect();
        for index in &now {
            take(&mut queue, job, *index, 0).unwrap();
        }
        assert!(queue.job(job).unwrap().running_count() <= 3);
        let blocked = queue.job(job).unwrap().waiting_tasks().next().map(|(task, _)| task.index);
        assert!(blocked.is_none_or(|index| take(&mut queue, job, index, 0).is_err()) || now.len() < 3);
        for index in now {
            assert!(seen.insert(index));
            end(&mut queue, job, index, 0, AttemptEnd::Exit(0)).unwrap();
        }
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), (1..=10).map(|n| 2 * n).collect::<Vec<_>>());
    assert!(queue.job(job).unwrap().is_finished());
}

#[test]
fn cancel_flags_running_tasks_and_ends_waiting_ones() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, JobSpec { array: Some("0-9".parse().unwrap()), ..spec() }).unwrap();
    take(&mut queue, job, 0, 0).unwrap();
    cancel(&mut queue, job, Some(4)).unwrap();
    assert!(matches!(cancel(&mut queue, job, Some(4)), Err(Refused::AlreadyFinished { .. })));
    assert!(matches!(take(&mut queue, job, 4, 0), Err(Refused::Stale { .. })));
    cancel(&mut queue, job, None).unwrap();
    let known = queue.job(job).unwrap();
    assert_eq!((known.running_count(), known.ended_count(), known.waiting_tasks().count()), (1, 9, 0));
    assert!(known.stored_task(0).unwrap().cancel.is_some() && !known.is_finished());
    end(&mut queue, job, 0, 0, AttemptEnd::Signal(15)).unwrap();
    assert!(matches!(queue.job(job).unwrap().task_result(0), Some(AttemptEnd::Cancelled { .. })));
    assert!(queue.job(job).unwrap().is_finished());
}

#[test]
fn only_the_owner_and_root_may_change_a_job() {
    let mut queue = Queue::default();
    let job = submit(&mut queue, spec()).unwrap();
    for by in [7, ANA, 0] {
        let held = queue.apply(Command::Hold { job, by });
        assert_eq!(held.is_ok(), by != 7, "{held:?}");
        assert!(by == 7 || take(&mut queue, job, 0, 0).is_err(), "a held job must not start");
        let resumed = queue.apply(Command::Resume { job, by });
        assert_eq!(resumed.is_ok(), by != 7, "{resumed:?}");
    }
    assert_eq!(
        queue.apply(Command::Cancel { job, index: None, by: 7, at_unix_ms: 4 }),
        Err(Refused::NotOwner { job })
    );
    take(&mut queue, job, 0, 0).unwrap();
    assert_eq!(queue.apply(Command::Hold { job, by: ANA }), Err(Refused::NoWaitingTasks { job }));
}

#[test]
fn a_name_is_free_again_when_its_job_is_over() {
    let mut queue = Queue::default();
    let named = || JobSpec { name: Some("render".into()), ..spec() };
    let job = submit(&mut queue, named()).unwrap();
    let taken = submit(&mut queue, named()).unwrap_err();
    assert_eq!(taken, Refused::NameTaken { name: "render".into(), job });
    cancel(&mut queue, job, None).unwrap();
    let next = submit(&mut queue, named()).unwrap();
    assert_eq!(queue.jobs_by_name("render", ANA)[0].id, next);
    assert!(queue.jobs_by_name("render", 7).is_empty());
}

#[test]
fn invalid_jobs_are_refused() {
    let array = || Some("0-9".parse().unwrap());
    let bad = [
        JobSpec { name: Some("7".into()), ..spec() },
        JobSpec { name: Some("a b".into()), ..spec() },
        JobSpec { program: ProgramSpec::Command(vec![]), ..spec() },
        JobSpec { program: ProgramSpec::Lines(vec![vec![]]), ..spec() },
        JobSpec { program: ProgramSpec::Command(vec![b"a\0b".to_vec()]), ..spec() },
        JobSpec { priority: PRIORITY_MAX + 1, ..spec() },
        JobSpec { time_limit_ms: Some(0), ..spec() },
        JobSpec { retries: RETRIES_MAX + 1, ..spec() },
        JobSpec { nodes: vec!["n1".into()].into(), not_nodes: vec!["n1".into()].into(), ..spec() },
        JobSpec { home: Home::Node("n1".into()), not_nodes: vec!["n1".into()].into(), ..spec() },
        JobSpec { setting: ExecEnvironment::in_dir(b"relative".to_vec()), ..spec() },
        JobSpec {
            array: array(),
            setting: ExecEnvironment { stdout: Some(b"/tmp/out".to_vec()), ..root() },
            ..spec()
        },
        JobSpec { setting: ExecEnvironment { env: vec![(b"A=B".to_vec(), vec![])], ..root() }, ..spec() },
        JobSpec { after: vec![Dependency { job: 1, any_end: true }; DEPENDENCIES_MAX + 1], ..spec() },
    ];
    for bad in bad {
        let mut queue = Queue::default();
        assert!(matches!(submit(&mut queue, bad.clone()), Err(Refused::InvalidSpec(_))), "{bad:?}");
        assert_eq!(queue, Queue::default());
    }
    assert!(spec().check().is_ok());
    assert!(
        JobSpec {
            array: array(),
            setting: ExecEnvironment { stdout: Some(b"out.%a".to_vec()), ..root() },
            ..spec()
        }
        .check()
        .is_ok()
    );
}

#[test]
fn size_and_count_limits_are_enforced() {
    let mut queue = Queue::default();
    let long = JobSpec { program: ProgramSpec::Command(vec![vec![b'x'; SPEC_BYTES_MAX + 1]]), ..spec() };
    assert!(matches!(submit(&mut queue, long), Err(Refused::TooLong { .. })));
    for _ in 0..QUEUED_PER_UID_MAX {
        submit(&mut queue, spec()).unwrap();
    }
    assert_eq!(submit(&mut queue, spec()), Err(Refused::TooMany));
    let mut other = submission(spec());
    other.owner.uid = 7;
    assert!(
        queue.apply(Command::Submit(Box::new(other))).is_ok(),
        "one user's limit must not block another user"
    );
}

#[test]
fn a_description_takes_at_most_256_kib() {
    let with_word = |bytes| JobSpec { program: ProgramSpec::Command(vec![vec![b'x'; bytes]]), ..spec() };
    let overhead = submission(with_word(200_000)).spec_and_job_bytes().unwrap().0 - 200_000;
    let (mut queue, longest) = (Queue::default(), (256 << 10) - overhead);
    submit(&mut queue, with_word(longest)).unwrap();
    assert_eq!(submit(&mut queue, with_word(longest + 1)), Err(Refused::TooLong { bytes: (256 << 10) + 1 }));
}

#[test]
fn no_user_fills_the_memory_of_all_nodes() {
    let mut queue = Queue::default();
    let long =
        || JobSpec { program: ProgramSpec::Command(vec![vec![b'x'; SPEC_BYTES_MAX - 1000]]), ..spec() };
    let first = submit(&mut queue, long()).unwrap();
    cancel(&mut queue, first, None).unwrap();
    while submit(&mut queue, long()).is_ok() {}
    assert_eq!(submit(&mut queue, long()), Err(Refused::TooMany));
    assert!(queue.job(first).is_none(), "finished jobs are evicted to make space");
    let count = queue.jobs().count();
    assert!(
        (BYTES_PER_UID_MAX / SPEC_BYTES_MAX..=BYTES_PER_UID_MAX / (SPEC_BYTES_MAX - 1000)).contains(&count)
    );
}

#[test]
fn a_node_may_not_claim_a_task_that_excludes_it() {
    let mut queue = Queue::default();
    let at_n1 = submit(&mut queue, JobSpec { home: Home::Node("n1".into()), ..spec() }).unwrap();
    let not_at_n2 = submit(&mut queue, JobSpec { not_nodes: vec!["n2".into()].into(), ..spec() }).unwrap();
    for job in [at_n1, not_at_n2] {
        let take = |node| Command::Claim { task: TaskId { job, index: 0 }, attempt: 0, node, at_unix_ms: 2 };
        assert!(queue.may_propose(NODES[0], "n1", &take(NODES[0])));
        assert!(!queue.may_propose(NODES[1], "n2", &take(NODES[1])));
    }
}

#[test]
fn the_total_queue_size_fits_in_a_snapshot() {
    let mut queue = Queue::default();
    let long = JobSpec { program: ProgramSpec::Command(vec![vec![b'x'; SPEC_BYTES_MAX - 1000]]), ..spec() };
    let submit_as = |queue: &mut Queue, uid: u32| {
        let mut submission = submission(long.clone());
        submission.owner.uid = uid;
        queue.apply(Command::Submit(Box::new(submission)))
    };
    while submit_as(&mut queue, 1).is_ok() {}
    (1..=queue.last_job_id)
        .for_each(|job| drop(queue.apply(Command::Cancel { job, index: None, by: 0, at_unix_ms: 4 })));
    while submit_as(&mut queue, 2).is_ok() {}
    while submit_as(&mut queue, 3).is_ok() {}
    assert_eq!(submit_as(&mut queue, 4), Err(Refused::Full));
    let bytes: usize = queue.jobs().map(|job| job.stored_bytes()).sum();
    assert!(bytes <= BYTES_MAX, "{bytes}");
}

#[test]
fn a_long_dependency_chain_gets_a_short_cancel_reason() {
    let mut queue = Queue::default();
    let first = submit(&mut queue, spec()).unwrap();
    let mut last = first;
    for _ in 0..1000 {
        last =
            submit(&mut queue, JobSpec { after: vec![Dependency { job: last, any_end: false }], ..spec() })
                .unwrap();
    }
    cancel(&mut queue, first, None).unwrap();
    let reason = queue.job(last).unwrap().result().unwrap().to_string();
    assert!(reason.contains("which it waits for") && reason.len() < 1000, "{reason}");
}

#[test]
fn finished_jobs_are_evicted_at_the_limit() {
    let mut queue = Queue::default();
    for _ in 0..FINISHED_PER_UID_MAX + 10 {
        let job = submit(&mut queue, spec()).unwrap();
        cancel(&mut queue, job, None).unwrap();
    }
    assert_eq!(queue.jobs().count(), FINISHED_PER_UID_MAX);
    assert!(queue.job(1).is_none() && queue.was_job_id_issued(1) && !queue.was_job_id_issued(99_999));
}

#[test]
fn a_full_queue_evicts_the_jobs_of_the_user_who_has_the_most() {
    for (format, is_kept) in [(StorageFormat::V2, false), (StorageFormat::V3, true)] {
        let mut queue = Queue::default();
        queue.raise_format(format);
        let large = JobSpec::new(vec![vec![b'x'; 60_000]], b"/".to_vec(), Home::Any);
        for (uid, count) in [(1001, 1), (1002, 450), (1003, 450)] {
            for _ in 0..count {
                let owner = JobOwner { uid, gid: uid, groups: Vec::new(), name: None };
                let submission = Submission { owner, origin: NODES[0], spec: large.clone(), at_unix_ms: 0 };
                let reply = queue.apply(Command::Submit(Box::new(submission))).unwrap();
                let Reply::Submitted { job } = reply else { panic!("expected a job number") };
                let (task, attempt, node) = (TaskId { job, index: 0 }, 0, NODES[0]);
                queue.apply(Command::Claim { task, attempt, node, at_unix_ms: 0 }).unwrap();
                end(&mut queue, job, 0, 0, AttemptEnd::Exit(0)).unwrap();
            }
        }
        assert!(queue.job(2).is_none());
        assert_eq!(queue.job(1).is_some(), is_kept, "{format:?}");
    }
}

#[test]
fn a_stored_job_is_no_larger_than_its_estimate() {
    for count in [1, 90, 1200] {
        let mut queue = Queue::default();
        let array = TaskArray::with_count(count, None);
        let job = submit(&mut queue, JobSpec { array, retries: 1, ..spec() }).unwrap();
        let estimate = queue.job(job).unwrap().reserved_bytes();
        for attempt in 0..2 {
            for index in 0..count {
                take(&mut queue, job, index, attempt).unwrap();
                let reason = "no such file ".repeat(100);
                end(&mut queue, job, index, attempt, AttemptEnd::NotStarted { code: 127, reason }).unwrap();
            }
            let mut bytes = Vec::new();
            transport::wire::encode(queue.job(job).unwrap().as_ref(), &mut bytes).unwrap();
            assert!(bytes.len() <= estimate, "{count}: {} of {estimate}", bytes.len());
        }
    }
}

#[test]
fn tasks_of_a_removed_node_are_lost_and_not_restarted() {
    let mut queue = Queue::default();
    let always = JobSpec { restart: Restart::Always, retries: 1, ..spec() };
    let jobs = [spec(), always].map(|spec| submit(&mut queue, spec).unwrap());
    for job in jobs {
        take(&mut queue, job, 0, 0).unwrap();
    }
    queue.mark_tasks_lost(NODES[1]);
    assert_eq!(queue.running_tasks().count(), 2);
    queue.mark_tasks_lost(NODES[0]);
    assert!(jobs.iter().all(|job| queue.job(*job).unwrap().result().map(AttemptEnd::exit_code) == Some(75)));
    assert!(queue.startable_jobs().is_empty());
}

/// Generates arbitrary commands, valid or not, that a client or agent could send.
fn commands() -> impl Strategy<Value = Command> {
    let node = prop::sample::select(NODES.to_vec());
    let uid = prop::sample::select(vec![0, ANA, 7]);
    let task = (1_u64..8, 0_u32..4).prop_map(|(job, index)| TaskId { job, index });
    let array = prop::sample::select(vec!["0-3", "0-3%1", "0-3%2", "1-3:2"]);
    let end = prop::sample::select(vec![
        AttemptEnd::Exit(0),
        AttemptEnd::Exit(1),
        AttemptEnd::Signal(9),
        AttemptEnd::TimeLimit,
        AttemptEnd::Lost { reason: String::new() },
    ]);
    let after = prop::collection::vec((1_u64..8, any::<bool>()), 0..2);
    let spec = (prop::option::of(array), 0_u32..2, after, any::<bool>(), 0_u8..3).prop_map(
        |(array, retries, after, named, priority)| JobSpec {
            array: array.map(|text| text.parse().unwrap()),
            retries,
            restart: if priority == 0 { Restart::Always } else { Restart::Never },
            priority,
            after: after.into_iter().map(|(job, any_end)| Dependency { job, any_end }).collect(),
            name: named.then(|| "same".into()),
            ..self::spec()
        },
    );
    prop_oneof![
        4 => (spec, uid.clone()).prop_map(|(spec, uid)| {
            let mut submission = submission(spec);
            submission.owner.uid = uid;
            Command::Submit(Box::new(submission))
        }),
        8 => (task.clone(), 0_u32..4, node.clone())
            .prop_map(|(task, attempt, node)| Command::Claim { task, attempt, node, at_unix_ms: 2 }),
        4 => (task.clone(), 0_u32..4, node.clone())
            .prop_map(|(task, attempt, node)| Command::Unclaim { task, attempt, node, claimed_unix_ms: 2 }),
        4 => (task.clone(), 0_u32..4, node.clone())
            .prop_map(|(task, attempt, node)| Command::Started { task, attempt, node, pid: 5 }),
        8 => (task.clone(), 0_u32..4, node.clone(), end)
            .prop_map(|(task, attempt, node, end)| Command::Ended { task, attempt, node, end, at_unix_ms: 4, usage: Default::default(), claimed_unix_ms: None }),
        1 => (1_u64..8, uid.clone()).prop_map(|(job, by)| Command::Hold { job, by }),
        1 => (1_u64..8, uid.clone()).prop_map(|(job, by)| Command::Resume { job, by }),
        1 => (task, any::<bool>(), uid).prop_map(|(task, whole, by)| {
            Command::Cancel { job: task.job, index: (!whole).then_some(task.index), by, at_unix_ms: 5 }
        }),
    ]
}

/// Returns the attempt number and state of every task of every job.
fn states(queue: &Queue) -> BTreeMap<TaskId, (u32, TaskState)> {
    let mut states = BTreeMap::new();
    for job in queue.jobs() {
        let first = job.spec.array.as_ref().map_or(0, |array| array.first());
        let next = |index: &u32| job.spec.array.as_ref().and_then(|array| array.next(*index));
        for index in std::iter::successors(Some(first), next) {
            let state = match (job.stored_task(index), job.task_result(index)) {
                (Some(task), _) => (task.attempt, task.state.clone()),
                (None, Some(end)) => (0, TaskState::Ended { node: None, end: end.clone(), at_unix_ms: 0 }),
                (None, None) => (0, TaskState::Waiting),
            };
            states.insert(TaskId { job: job.id, index }, state);
        }
    }
    states
}

/// Returns whether a transition is in the state diagram, with the right attempt numbers.
fn is_legal(before: &(u32, TaskState), now: &(u32, TaskState), is_unclaim: bool) -> bool {
    let ((old, from), (new, to)) = (before, now);
    match (from, to) {
        (TaskState::Waiting, TaskState::Running { .. } | TaskState::Ended { node: None, .. }) => old == new,
        (TaskState::Running { node, .. }, TaskState::Running { node: home, pid: Some(_), .. }) => {
            old == new && node == home
        }
        (TaskState::Running { node, .. }, TaskState::Ended { node: home, .. }) => {
            old == new && Some(*node) == *home
        }
        (TaskState::Running { pid, .. }, TaskState::Waiting) if is_unclaim => old == new && pid.is_none(),
        (TaskState::Running { .. }, TaskState::Waiting) => old + 1 == *new,
        _ => false,
    }
}

fn check(queue: &Queue) {
    let states = states(queue);
    for job in queue.jobs() {
        let count_states = |predicate: fn(&TaskState) -> bool| {
            let all = states.iter().filter(|(id, _)| id.job == job.id);
            u32::try_from(all.filter(|(_, (_, state))| predicate(state)).count()).unwrap()
        };
        let active = count_states(|state| state.node().is_some());
        assert_eq!(job.running_count(), active);
        assert_eq!(job.ended_count(), count_states(|state| state.result().is_some()));
        assert_eq!(
            job.failed_count(),
            count_states(|state| state.result().is_some_and(|end| !end.is_success()))
        );
        assert!(
            job.spec
                .array
                .as_ref()
                .and_then(|array| array.max_concurrent())
                .is_none_or(|limit| active <= limit)
        );
        let waiting: BTreeSet<u32> = job.waiting_tasks().map(|(task, _)| task.index).collect();
        let expected =
            states.iter().filter(|(id, (_, state))| id.job == job.id && *state == TaskState::Waiting);
        assert_eq!(
            waiting,
            expected.map(|(id, _)| id.index).collect(),
            "each waiting task is listed exactly once"
        );
        assert_eq!(job.waiting_tasks().count(), waiting.len());
        assert_eq!(job.is_finished(), !queue.unfinished.contains(&job.id));
        assert_eq!(job.is_finished(), job.finished_at_unix_ms.is_some());
        assert!(job.waits_for.iter().all(|after| queue.unfinished.contains(after)));
        for after in &job.waits_for {
            assert!(queue.dependents[after].contains(&job.id));
        }
        if let Some(name) = &job.spec.name {
            let same = |other: &&Arc<Job>| {
                other.spec.name.as_ref() == Some(name) && other.owner.uid == job.owner.uid
            };
            assert!(queue.unfinished_jobs().filter(same).count() <= 1);
        }
    }
    let active: Vec<TaskId> = queue.running_tasks().map(|(id, _, _)| id).collect();
    let expected = states.iter().filter(|(_, (_, state))| state.node().is_some()).map(|(id, _)| *id);
    assert_eq!(active, expected.collect::<Vec<_>>());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn no_history_loses_a_job_or_runs_it_twice(history in prop::collection::vec(commands(), 1..120)) {
        let (mut queue, mut replica) = (Queue::default(), Queue::default());
        let mut acknowledged = BTreeSet::new();
        for command in history {
            let before = queue.clone();
            let is_unclaim = matches!(command, Command::Unclaim { .. });
            let result = queue.apply(command.clone());
            prop_assert_eq!(&result, &replica.apply(command), "the queue must be deterministic");
            let (old, new) = (states(&before), states(&queue));
            for (id, state) in &new {
                let was = old.get(id);
                prop_assert!(was.is_none_or(|was| was == state || is_legal(was, state, is_unclaim)), "{:?} -> {:?}", was, state);
            }
            prop_assert!(old.keys().all(|id| new.contains_key(id)), "no task vanishes");
            match &result {
                Err(_) => prop_assert_eq!(&queue, &before, "a refused command changes nothing"),
                Ok(Reply::Submitted { job }) => prop_assert!(acknowledged.insert(*job), "job numbers must be unique"),
                Ok(Reply::Done) => {}
            }
            check(&queue);
        }
        let jobs: BTreeSet<u64> = queue.jobs().map(|job| job.id).collect();
        prop_assert_eq!(jobs, acknowledged);
        let mut bytes = Vec::new();
        transport::wire::encode(&queue, &mut bytes).unwrap();
        prop_assert_eq!(&transport::wire::decode::<Queue>(&bytes).unwrap(), &queue);
    }
}
