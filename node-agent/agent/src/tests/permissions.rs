//! Tests that every kind of caller gets exactly the permissions in the table.

use std::os::unix::process::CommandExt;
use std::process::Command;

use super::*;
use crate::access::permissions::{Action, CallerRole};

const OWNER: u32 = 64_123;
const OTHER: u32 = 64_124;
const SECRET: &str = "61.4127";

#[tokio::test]
#[ignore = "needs root"]
async fn every_request_follows_the_permission_table() {
    let mut alpha = alpha();
    let mut sleeper = Command::new("sleep").arg(SECRET).uid(OWNER).gid(OWNER).spawn().unwrap();
    let pid = sleeper.id();
    // `spawn` can return before the child's arguments are visible in `/proc`.
    while !procfs::command_line(&procfs::process(pid).unwrap()).contains(SECRET) {
        std::thread::yield_now();
    }
    alpha.agent.programs.managed.manage(&procfs::process(pid).unwrap());
    let mut results = Vec::new();
    for (role, uid) in [(CallerRole::Owner, OWNER), (CallerRole::UnrelatedUser, OTHER), (CallerRole::Root, 0)]
    {
        let caller = Caller { uid, pid: Some(pid), via: None };
        let to = Target::Node("bravo".into());
        let requests = [
            (Action::Migrate, Request::Move(MoveRequest { pid, to, dry_run: true, wait: true })),
            (Action::Migrate, Request::Why { pid, node: None }),
            (Action::Migrate, Request::Register { alone: false, fail_fast: None, stderr: None }),
            (Action::Migrate, Request::Confine(ipc_home::confinement::Profile::Compute)),
            (Action::Migrate, Request::Pin { pid, pinned: true }),
            (Action::Administer, Request::Leave),
            (Action::Administer, Request::ExportState),
            (Action::Administer, Request::TokenList),
            (
                Action::Administer,
                Request::TokenCreate {
                    ttl: Duration::from_secs(60),
                    server: true,
                    further_uses: 0,
                    may_become_server: false,
                },
            ),
            (Action::Administer, Request::TokenRevoke { id: "00".into() }),
            (Action::Administer, Request::SetRole { name: "bravo".into(), server: true }),
            (Action::Administer, Request::NodeRevoke { name: "bravo".into(), now: true }),
        ];
        for (action, request) in requests {
            let case = format!("{role:?} {request:?}");
            let response = alpha.request_as(caller, request).await;
            // This node has no CA key, so that error does not depend on the caller.
            let is_refused = matches!(&response, Response::Failed(why) if why.code == ExitCode::NotAllowed
                && !why.to_string().contains("does not have the cluster's CA key"));
            results.push((case, action.is_allowed(role), !is_refused, response));
        }
        for all in [false, true] {
            let Response::View(view) = alpha.request_as(caller, Request::View { all }).await else {
                panic!("expected a View response")
            };
            let listed = view.processes.iter().find(|process| process.pid == pid);
            let shows_arguments = listed.is_some_and(|process| process.command.contains(SECRET));
            let case = format!("{role:?} {:?}", listed.map(|process| &process.command));
            let response = || Response::Ack;
            results.push((case.clone(), true, listed.is_some(), response()));
            results.push((case, Action::ReadCommandLine.is_allowed(role), shows_arguments, response()));
        }
    }
    alpha.agent.handle(Event::EverySecond);
    let reported = alpha.agent.reporter.report.processes.iter().find(|process| process.pid == pid).cloned();
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    for (case, expected, allowed, response) in results {
        assert_eq!(allowed, expected, "{case}: {response:?}");
    }
    // Check the report that all other nodes receive.
    assert!(reported.is_some());
    assert_eq!(
        Action::ReadCommandLine.is_allowed(CallerRole::PeerNode),
        reported.unwrap().command.contains(SECRET)
    );
}

#[test]
fn group_members_may_use_all_processes_except_roots() {
    let member = |owner| CallerRole::for_user(OTHER, owner, || true);
    assert_eq!(
        (member(OWNER), member(OTHER), member(0)),
        (CallerRole::HomingGroupMember, CallerRole::Owner, CallerRole::UnrelatedUser)
    );
    assert_eq!(CallerRole::for_user(OTHER, OWNER, || false), CallerRole::UnrelatedUser);
    let allowed = |action: Action| action.is_allowed(CallerRole::HomingGroupMember);
    assert!(allowed(Action::Migrate));
    assert!(!allowed(Action::ReadCommandLine) && !allowed(Action::Administer));
}

impl TestAgent {
    async fn request_as(&mut self, caller: Caller, request: Request) -> Response {
        let (reply, mut responses) = mpsc::channel(8);
        self.agent.handle(Event::ClientRequest { caller, request, reply });
        self.next_response(&mut responses).await
    }
}
