//! Executes the dashboard's requests, with the functions of the corresponding verbs.

use std::time::Duration;

use futures::{StreamExt, stream};
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::client::Client;
use protocol::api::job_client::JobClient;
use protocol::api::jobs::JobRequest;
use protocol::api::{self, MoveRequest, NodeEligibility, Response, Target, WhyReport};
use protocol::view::ProcessRef;
use tokio::sync::mpsc;
use tui::{Event, MoveOption, Request, RequestOutcome};

use super::Feed;
use crate::args::{CommonArgs, MoveArgs};
use crate::jobs::{rerun_failed, send_job_request, signal_process};
use crate::move_job::migrate_job_with;
use crate::movement::{change_pin, describe_family, describe_move, describe_why_report, fetch_why_report};
use crate::process_name::ProcessName;
use crate::remote::request_home;
use crate::table::{format_bytes, format_duration};
use crate::{connect, drain};

/// Executes requests concurrently and reports their outcomes, until the dashboard has exited.
pub(super) async fn execute_all(feed: &Feed, mut requests: mpsc::UnboundedReceiver<Request>) {
    let execute_and_report = |request: Request| async move {
        let event = execute(feed, &request).await.unwrap_or_else(|failure| {
            Event::RequestDone(request, RequestOutcome::Failed(failure.to_string()))
        });
        feed.send(event);
        feed.changed.notify_waiters();
    };
    let requests = stream::poll_fn(|context| requests.poll_recv(context));
    requests.for_each_concurrent(CONCURRENT_REQUESTS_MAX, execute_and_report).await;
}

async fn execute(feed: &Feed, request: &Request) -> Result<Event, Failure> {
    let common = &feed.common;
    let name = |process: &ProcessRef| ProcessName::seen_from(&feed.node, process);
    let text = match request {
        Request::Move { process, node } => migrate(feed, &name(process), Target::Node(node.clone())).await?,
        Request::Home { process } => migrate(feed, &name(process), Target::Home).await?,
        Request::MoveJob { job, node } => migrate_job(feed, job, node).await?,
        Request::UnpinJob { job, processes } => {
            for process in processes {
                match change_pin(common, &name(process), false).await {
                    Err(failure) if failure.code != ExitCode::NotFound => return Err(failure),
                    _ => {}
                }
            }
            format!("job {job} is load-balanced again")
        }
        Request::MoveOptions { process } => {
            let report = fetch_why_report(common, &name(process), None).await?;
            return Ok(Event::MoveOptions { process: process.clone(), options: rank_nodes(&report)? });
        }
        Request::Why { process } => {
            describe_why_report(common, &fetch_why_report(common, &name(process), None).await?).await
        }
        Request::Pin { process, pins } => change_pin(common, &name(process), *pins).await?,
        Request::Signal { process, signal } => {
            let shares_pid_namespace = connect(common).await?.shares_pid_namespace();
            let (process, number) = (name(process), signal.number());
            let target = signal_process(common, &feed.node, shares_pid_namespace, &process, number).await?;
            format!("sent {signal} to {target}")
        }
        Request::Drain { node, drains } => drain::request_drain(common, node, *drains).await?,
        Request::Block { node, blocks } if *node == feed.node => {
            drain::request_block(common, *blocks).await?
        }
        Request::Block { node, .. } => {
            let why = "a node is blocked and unblocked only by its own root";
            let failure = Failure::new(ExitCode::NotAllowed, format!("cannot {request}"), why);
            return Err(failure.with_advice(format!("run the command at {node}, or drain it")));
        }
        Request::Cancel { job } => {
            control_job(feed, JobRequest::Cancel { job: job.clone() }).await?;
            format!("cancelled job {job}")
        }
        Request::Hold { job } => {
            control_job(feed, JobRequest::Hold { job: job.clone() }).await?;
            format!("job {job} is held: no more of its tasks start")
        }
        Request::Resume { job } => {
            let mut agent = JobClient::connect(&common.agent_socket()).await?;
            let released = agent.release(job).await?;
            agent.await_resumption(released).await?.describe(&format!("job {job}"))
        }
        Request::RerunFailed { job } => {
            format!("the failed tasks of {job} run again as job {}", rerun_failed(common, job).await?)
        }
        Request::Quit => String::new(),
    };
    Ok(Event::RequestDone(request.clone(), RequestOutcome::Done(text)))
}

async fn migrate(feed: &Feed, process: &ProcessName, to: Target) -> Result<String, Failure> {
    let request = api::Request::Move(MoveRequest { pid: process.pid, to, dry_run: false, wait: true });
    match request_home(&feed.common, process, &request).await? {
        Response::Moved { from, report } => {
            let sent = format_bytes(report.bytes_sent);
            let pause = format_duration(Duration::from_micros(report.pause_us));
            let family = describe_family(&report).map(|family| format!(" ({family})")).unwrap_or_default();
            Ok(format!("moved {process} {from} -> {}{family}: sent {sent}, paused it for {pause}", report.at))
        }
        response => Ok(describe_move(process, &response)?.trim_end().to_owned()),
    }
}

async fn migrate_job(feed: &Feed, job: &str, node: &str) -> Result<String, Failure> {
    // Anything printed would end up in the middle of the dashboard.
    let common = CommonArgs { quiet: true, ..feed.common.clone() };
    let args = MoveArgs {
        what: job.to_owned(),
        to: node.to_owned(),
        alone: false,
        dry_run: false,
        no_wait: false,
        job: true,
        json: false,
    };
    let migrate = async |_: &CommonArgs, client: &mut Client, process: &ProcessName| -> Result<(), Failure> {
        let request = MoveRequest { pid: process.pid, to: Target::parse(node), dry_run: false, wait: true };
        let response = client.request(&api::Request::Move(request), |_, _| {}).await?;
        describe_move(process, &response).map(drop)
    };
    migrate_job_with(&common, &args, migrate).await?;
    Ok(format!("the processes of job {job} are at {node}"))
}

async fn control_job(feed: &Feed, request: JobRequest) -> Result<(), Failure> {
    send_job_request(&mut connect(&feed.common).await?, request).await.map(drop)
}

/// Orders the nodes of a report by the time that a migration would save. Fails if the process can go to none at all.
fn rank_nodes(report: &WhyReport) -> Result<Vec<MoveOption>, Failure> {
    if let (Some(obstacle), []) = (report.holds.first(), report.nodes.as_slice()) {
        let what = format!("cannot move {} ({})", report.pid, report.command);
        return Err(obstacle.clone().into_failure(ExitCode::Refused, what));
    }
    let refusal = |node: &NodeEligibility| {
        // Nothing that keeps a process from the guests keeps it from its home.
        let obstacle = report.holds.first().filter(|_| node.node != report.home);
        obstacle.or(node.reasons.first()).map(|reason| reason.text.clone())
    };
    let saves_s = |node: &NodeEligibility| node.gain.map_or(0.0, |gain| gain.saves_s);
    let nodes = report.nodes.iter().sorted_by(|one, other| {
        saves_s(other).total_cmp(&saves_s(one)).then_with(|| one.node.cmp(&other.node))
    });
    let option = |node: &NodeEligibility| {
        let note = match node.gain.map(|gain| gain.saves_s) {
            Some(saved) if saved.abs() < 0.05 => "makes no difference".to_owned(),
            Some(saved) if saved < 0.0 => format!("loses {:.1} s", -saved),
            Some(saved) => format!("saves {saved:.1} s"),
            None => String::new(),
        };
        MoveOption { node: node.node.clone(), refusal: refusal(node), note }
    };
    Ok(nodes.map(option).sorted_by_key(|option| option.refusal.is_some()).collect())
}

/// Maximum number of requests in progress. Each takes one of the user's connections to the agent.
const CONCURRENT_REQUESTS_MAX: usize = 6;

#[cfg(test)]
mod tests {
    use protocol::api::{Gain, RefusalReason};

    use super::*;

    #[test]
    fn nodes_are_ranked_by_their_saving_and_refusals_come_last() {
        let reason = |text: &str| RefusalReason::new(machine::reason::ReasonCode::Other.because(text), None);
        let node = |name: &str, saves_s: Option<f64>, reasons: Vec<RefusalReason>| NodeEligibility {
            node: name.into(),
            reasons,
            gain: saves_s.map(|saves_s| Gain { saves_s, needed_s: 1.0 }),
        };
        let mut report = WhyReport {
            pid: 7,
            command: "sim".into(),
            home: "alpha".into(),
            at: "bravo".into(),
            holds: Vec::new(),
            pinned: false,
            nodes: vec![
                node("alpha", None, vec![]),
                node("charlie", Some(-2.0), vec![]),
                node("delta", Some(90.0), vec![reason("it is drained")]),
                node("echo", Some(40.0), vec![]),
            ],
            confined: None,
            refused_calls: Vec::new(),
            shared_memory: None,
            forwarded_calls: 0,
            cached_calls: 0,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
            stays_home: None,
            stay_code: None,
            memory_bytes: None,
        };
        let ranked = |report: &WhyReport| -> Vec<String> {
            let line =
                |option: MoveOption| format!("{} {}", option.node, option.refusal.unwrap_or(option.note));
            rank_nodes(report).unwrap().into_iter().map(line).collect()
        };
        assert_eq!(
            ranked(&report),
            ["echo saves 40.0 s", "alpha ", "charlie loses 2.0 s", "delta it is drained"]
        );
        report.holds.push(reason("it is traced"));
        assert_eq!(
            ranked(&report),
            ["alpha ", "delta it is traced", "echo it is traced", "charlie it is traced"]
        );
        report.nodes.clear();
        assert_eq!(rank_nodes(&report).unwrap_err().why, ["it is traced"]);
    }
}
