//! Tests that every kind of caller gets exactly the permissions in the table.

use std::os::unix::process::CommandExt;
use std::process::Command;

use super::super::rights::{Action, Standing};
use super::*;

const OWNER: u32 = 64_123;
const OTHER: u32 = 64_124;
const SECRET: &str = "61.4127";

#[tokio::test]
async fn the_table_holds_for_every_request() {
    let mut alpha = alpha();
    let mut sleeper = Command::new("sleep").arg(SECRET).uid(OWNER).gid(OWNER).spawn().unwrap();
    let pid = sleeper.id();
    // `spawn` can return before the child's arguments are visible in `/proc`.
    while !proc::command_line(&proc::process(pid).unwrap()).contains(SECRET) {
        std::thread::yield_now();
    }
    alpha.agent.programs.care.take(&proc::process(pid).unwrap());
    let mut seen = Vec::new();
    for (standing, uid) in [(Standing::Owner, OWNER), (Standing::Other, OTHER), (Standing::Root, 0)] {
        let caller = Caller { uid, pid: Some(pid) };
        let to = Target::Node("bravo".into());
        let requests = [
            (Action::Use, Request::Move(MoveRequest { pid, to, dry_run: true, wait: true })),
            (Action::Use, Request::Why { pid, node: None }),
            (Action::Use, Request::Register { alone: false }),
            (Action::Use, Request::Confine(ipc_home::confinement::Profile::Compute)),
            (Action::Use, Request::Pin { pid, stays: true }),
            (Action::Govern, Request::Leave),
            (Action::Govern, Request::TokenList),
            (Action::Govern, Request::TokenCreate { ttl: Duration::from_secs(60), server: true }),
            (Action::Govern, Request::TokenRevoke { id: "00".into() }),
            (Action::Govern, Request::NodeRevoke { name: "bravo".into(), now: true }),
        ];
        for (action, request) in requests {
            let what = format!("{standing:?} {request:?}");
            let response = alpha.ask_as(caller, request).await;
            // This node has no CA key, so that error does not depend on the caller.
            let is_refused = matches!(&response, Response::Failed(why) if why.code == ExitCode::NotAllowed
                && !why.to_string().contains("does not have the cluster's CA key"));
            seen.push((what, action.is_allowed(standing), !is_refused, response));
        }
        for all in [false, true] {
            let Response::View(view) = alpha.ask_as(caller, Request::View { all }).await else {
                panic!("expected a View response")
            };
            let listed = view.processes.iter().find(|process| process.pid == pid);
            let reads = listed.is_some_and(|process| process.command.contains(SECRET));
            let what = format!("{standing:?} {:?}", listed.map(|process| &process.command));
            let response = || Response::Agreed;
            seen.push((what.clone(), Action::List.is_allowed(standing), listed.is_some(), response()));
            seen.push((what, Action::ReadCommand.is_allowed(standing), reads, response()));
        }
    }
    alpha.agent.handle(Event::Second);
    let told = alpha.agent.reporter.report.processes.iter().find(|process| process.pid == pid).cloned();
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    for (what, expected, allowed, response) in seen {
        assert_eq!(allowed, expected, "{what}: {response:?}");
    }
    // Check the report that all other nodes receive.
    assert_eq!(Action::List.is_allowed(Standing::Node), told.is_some());
    assert_eq!(Action::ReadCommand.is_allowed(Standing::Node), told.unwrap().command.contains(SECRET));
}

#[test]
fn members_of_the_group_use_what_is_not_roots() {
    let member = |owner| Standing::of(OTHER, owner, || true);
    assert_eq!(
        (member(OWNER), member(OTHER), member(0)),
        (Standing::Member, Standing::Owner, Standing::Other)
    );
    assert_eq!(Standing::of(OTHER, OWNER, || false), Standing::Other);
    let allowed = |action: Action| action.is_allowed(Standing::Member);
    assert!(allowed(Action::Use) && allowed(Action::List));
    assert!(!allowed(Action::ReadCommand) && !allowed(Action::Govern));
}

impl Lone {
    async fn ask_as(&mut self, caller: Caller, request: Request) -> Response {
        let (reply, mut responses) = mpsc::channel(8);
        self.agent.handle(Event::Asked { caller, request, reply });
        self.answer(&mut responses).await
    }
}
