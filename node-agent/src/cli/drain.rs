//! `drain`, `undrain`, `block`, `unblock`, `reclaim`, `bring` and `best`.

use std::time::{Duration, Instant};

use machine::exit::{ExitCode, Failure};
use tui::model::{Closed, NodeState, View};

use super::args::{Common, DrainArgs};
use super::{connect, print, show, talk};
use crate::api::client::unexpected;
use crate::api::{MoveRequest, Request, Response, Target};

pub(super) async fn drain(common: &Common, args: &DrainArgs) -> Result<(), Failure> {
    ask(common, &args.node, true).await?;
    talk(common, &format!("{} takes nobody any more, and whoever is there leaves", args.node));
    if args.no_wait {
        return Ok(());
    }
    let mut was_drained = false;
    let mut empty_since = None;
    loop {
        let view = show::view(&mut connect(common).await?, false).await?;
        let Some(node) = view.nodes.iter().find(|one| one.name == args.node) else {
            let what = format!("cannot tell whether {} is empty", args.node);
            return Err(Failure::new(ExitCode::NotFound, what, "it has left the cluster"));
        };
        let is_drained = (node.state == NodeState::Ok).then_some(node.closed == Some(Closed::Drained));
        // One that is not heard says nothing; then the homes' word counts alone.
        let knows = is_drained.unwrap_or(node.state != NodeState::Suspect);
        was_drained |= is_drained == Some(true);
        if was_drained && is_drained == Some(false) {
            let what = format!("{} is not empty yet", args.node);
            return Err(Failure::new(ExitCode::Failed, what, "somebody has ended the drain"));
        }
        empty_since =
            (knows && guests(&view, &args.node) == 0).then(|| empty_since.unwrap_or_else(Instant::now));
        if empty_since.is_some_and(|since| since.elapsed() > settled(&view)) {
            emptied(&view, &args.node).lines().for_each(|line| talk(common, line));
            return Ok(());
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(super) async fn undrain(common: &Common, node: &str) -> Result<(), Failure> {
    ask(common, node, false).await?;
    talk(common, &format!("{node} takes programs again"));
    Ok(())
}

pub(super) async fn reclaim(common: &Common) -> Result<(), Failure> {
    match connect(common).await?.ask(&Request::Reclaim, |_, _| {}).await? {
        Response::Agreed => talk(common, "the guests leave, and have next to no processor time until then"),
        other => return Err(unexpected(&other)),
    }
    Ok(())
}

pub(super) async fn block(common: &Common, blocks: bool) -> Result<(), Failure> {
    match connect(common).await?.ask(&Request::Block { blocks }, |_, _| {}).await? {
        Response::Agreed if blocks => talk(common, "no guests come here any more; those who are here stay"),
        Response::Agreed => talk(common, "guests may come again"),
        other => return Err(unexpected(&other)),
    }
    Ok(())
}

pub(super) async fn best(common: &Common, memory_bytes: Option<u64>) -> Result<(), Failure> {
    match connect(common).await?.ask(&Request::Best { memory_bytes }, |_, _| {}).await? {
        Response::Best { nodes } => match nodes.first() {
            Some(node) => print(&format!("{node}\n")),
            None => {
                let failure = Failure::new(ExitCode::Refused, "no node is best", "none has room for it");
                Err(failure.next("homing nodes"))
            }
        },
        other => Err(unexpected(&other)),
    }
}

/// Asks for one after the other, and says in the end what could not come.
pub(super) async fn bring(common: &Common) -> Result<(), Failure> {
    let mut client = connect(common).await?;
    let view = show::view(&mut client, false).await?;
    let mut stays = Vec::new();
    for process in
        view.processes.iter().filter(|process| process.home == view.node && process.at != view.node)
    {
        let request = MoveRequest { pid: process.pid, to: Target::Home, dry_run: false, wait: true };
        match client.ask(&Request::Move(request), |_, _| {}).await {
            Ok(Response::Moved { from, .. }) => {
                talk(common, &format!("{} is home again from {from}", process.pid))
            }
            Ok(Response::AlreadyThere { .. }) => {}
            Ok(other) => return Err(unexpected(&other)),
            Err(failure) => stays.push(failure),
        }
    }
    // They have all been tried; the first one tells what is wrong.
    stays.into_iter().next().map_or(Ok(()), Err)
}

async fn ask(common: &Common, node: &str, drains: bool) -> Result<(), Failure> {
    let request = Request::Drain { node: node.to_owned(), drains };
    match connect(common).await?.ask(&request, |_, _| {}).await? {
        Response::Agreed => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// Programs of other homes that are at a node or on their way there, as their homes or the node itself say. Those whose home
/// is lost end with it.
fn guests(view: &View, node: &str) -> usize {
    let is_lost = |name: &str| view.nodes.iter().any(|one| one.name == name && one.state == NodeState::Lost);
    let counted = view.nodes.iter().find(|one| one.name == node).map_or(0, |one| one.guests as usize);
    let orphans = view.processes.iter().filter(|one| one.at == node && is_lost(&one.home)).count();
    let coming = |process: &&tui::model::Process| {
        view.moves.iter().any(|one| one.process == process.id() && one.to == node)
    };
    let told = view
        .processes
        .iter()
        .filter(|process| process.home != node && !is_lost(&process.home))
        .filter(|process| process.at == node || coming(process))
        .count();
    told.max(counted.saturating_sub(orphans))
}

/// What is left to know before somebody switches the node off.
fn emptied(view: &View, node: &str) -> String {
    let own: Vec<String> = view
        .processes
        .iter()
        .filter(|process| process.home == node)
        .map(|process| format!("\n  {} {}", process.pid, tui::escape::line(&process.command)))
        .collect();
    match own.len() {
        0 => format!("{node} is empty"),
        _ => format!(
            "{node} holds nobody else's programs; these have their home there and end with it:{}",
            own.concat()
        ),
    }
}

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Reports of all nodes are at most so old: each node tells 24 others in a second. An agent that was restarted has found
/// its wardens by then.
fn settled(view: &View) -> Duration {
    Duration::from_secs(3 + view.nodes.len() as u64 / 24)
}

#[cfg(test)]
mod tests {
    use tui::model::{Process, ProcessState};

    use super::*;

    #[test]
    fn a_node_is_empty_when_no_other_home_has_a_program_there() {
        let process = |pid, home: &str, at: &str| Process {
            pid,
            command: "sim".into(),
            user: "ana".into(),
            home: home.into(),
            at: at.into(),
            state: ProcessState::Away,
            cpu_percent: None,
            threads: 1,
            rss_bytes: None,
            calls_per_s: 0.0,
            call_bytes_per_s: 0.0,
            epoch: 1,
            last_pause_us: None,
            moves: 1,
            effects: 0,
        };
        let processes = vec![process(1, "alpha", "bravo"), process(2, "bravo", "alpha")];
        let mut view = View { processes, ..View::default() };
        assert_eq!((guests(&view, "bravo"), guests(&view, "charlie")), (1, 0));
        assert!(emptied(&view, "bravo").ends_with("end with it:\n  2 sim"));
        view.processes.clear();
        assert_eq!(emptied(&view, "bravo"), "bravo is empty");
    }
}
