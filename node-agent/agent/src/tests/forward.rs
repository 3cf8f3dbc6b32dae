//! Tests of what an agent grants to requests that another node forwards.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command};

use machine::accounts::{load_user, look_up_user_name};
use protocol::api::ForwardedRequest;
use protocol::api::jobs::JobRequest;

use super::*;
use crate::event::PendingResponses;

const BRAVO: NodeId = NodeId([2; 32]);
const OWNER: u32 = 54_123;
const OTHER: u32 = 54_124;
const SERVICE: u32 = 64_123;

/// A process that is killed when it is dropped.
struct Sleeper(Child);

impl Sleeper {
    fn start(uid: u32) -> Sleeper {
        let sleeper = Sleeper(Command::new("sleep").arg("61.4127").uid(uid).gid(uid).spawn().unwrap());
        // `spawn` can return before the child's arguments are visible in `/proc`.
        while !procfs::command_line(&sleeper.process()).contains("61.4127") {
            std::thread::yield_now();
        }
        sleeper
    }

    fn process(&self) -> procfs::Process {
        procfs::process(self.0.id()).unwrap()
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl TestAgent {
    fn start_forwarded(&mut self, from: NodeId, uid: u32, request: Request) -> PendingResponses {
        let user = look_up_user_name(uid);
        self.agent.on_forwarded_request(from, ForwardedRequest { uid, user, request })
    }

    async fn forwarded(&mut self, uid: u32, request: Request) -> Response {
        let mut pending = self.start_forwarded(BRAVO, uid, request);
        self.next_response(&mut pending.responses).await
    }
}

fn has_code(response: &Response, code: ExitCode) -> bool {
    matches!(response, Response::Failed(failure) if failure.code == code)
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_forwarded_request_reaches_neither_root_nor_system_services() {
    let mut alpha = alpha();
    for (owner, is_managed, caller, is_allowed) in [
        (OWNER, true, OWNER, true),
        (OWNER, true, 0, true),
        (OWNER, true, OTHER, false),
        (OWNER, false, OWNER, true),
        (0, true, 0, false),
        (0, false, 0, false),
        (SERVICE, true, 0, true),
        (SERVICE, false, SERVICE, false),
        (SERVICE, false, 0, false),
    ] {
        let mut sleeper = Sleeper::start(owner);
        let (pid, case) = (sleeper.0.id(), format!("owner {owner}, managed {is_managed}, caller {caller}"));
        if is_managed {
            alpha.agent.programs.managed.manage(&sleeper.process());
        }
        let Response::PrivateDetails(details) = alpha.forwarded(caller, Request::PrivateDetails).await else {
            panic!("{case}: expected details")
        };
        let shows_arguments =
            details.iter().any(|one| one.process.pid == pid && one.command.contains("61.4127"));
        assert_eq!(shows_arguments, is_allowed && is_managed, "{case}");
        for request in [
            Request::Move(MoveRequest { pid, to: Target::Home, dry_run: true, wait: true }),
            Request::Pin { pid, pinned: true },
            Request::Signal { pid, signal: libc::SIGTERM },
        ] {
            let response = alpha.forwarded(caller, request).await;
            assert_eq!(has_code(&response, ExitCode::NotAllowed), !is_allowed, "{case}: {response:?}");
        }
        if is_allowed {
            assert_eq!(sleeper.0.wait().unwrap().signal(), Some(libc::SIGTERM), "{case}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn other_requests_are_neither_accepted_from_a_node_nor_wrapped() {
    let mut alpha = alpha();
    let at_alpha = |request| Request::AtNode { node: "alpha".into(), request: Box::new(request) };
    for request in [
        Request::View { all: true },
        Request::Reclaim,
        Request::Register { alone: false, fail_fast: None, stderr: None },
        Request::Job(JobRequest::SubmissionId),
        at_alpha(Request::PrivateDetails),
    ] {
        let response = alpha.forwarded(0, request.clone()).await;
        assert!(has_code(&response, ExitCode::NotAllowed), "{request:?}: {response:?}");
        let responses = alpha.send_request(at_alpha(request));
        assert_eq!(alpha.expect_failure(responses).await.code, ExitCode::NotAllowed);
    }
    let sleeper = Sleeper::start(OWNER);
    let responses =
        alpha.send_request(at_alpha(Request::Signal { pid: sleeper.0.id(), signal: libc::SIGTERM }));
    assert_eq!(alpha.expect_failure(responses).await.code, ExitCode::NotAllowed);
}

#[tokio::test]
async fn a_uid_that_has_another_name_here_is_refused() {
    let mut alpha = alpha();
    for (uid, is_refused) in [(0, true), (OWNER, false)] {
        load_user(uid, "homing").await;
        let request = ForwardedRequest { uid, user: "eve".into(), request: Request::PrivateDetails };
        let response = alpha.agent.on_forwarded_request(BRAVO, request).responses.try_recv().unwrap();
        assert_eq!(has_code(&response, ExitCode::NotAllowed), is_refused, "{response:?}");
        assert_eq!(matches!(response, Response::PrivateDetails(_)), !is_refused, "{response:?}");
    }
}

#[tokio::test]
async fn a_uid_whose_lookup_is_pending_is_refused() {
    let mut alpha = alpha();
    // No other test looks up this user ID.
    let request = ForwardedRequest { uid: 4_200_077, user: "eve".into(), request: Request::PrivateDetails };
    let response = alpha.agent.on_forwarded_request(BRAVO, request).responses.try_recv().unwrap();
    assert!(has_code(&response, ExitCode::Failed), "{response:?}");
}

#[tokio::test]
async fn forwarded_requests_are_limited_for_each_user_and_each_node() {
    let mut alpha = alpha();
    let mut admit = |node: u8, uid: u32| {
        let mut pending = alpha.start_forwarded(NodeId([node; 32]), uid, Request::PrivateDetails);
        let is_refused = has_code(&pending.responses.try_recv().unwrap(), ExitCode::Refused);
        (!is_refused).then_some(pending)
    };
    let of_one_user: Vec<_> = (1..=200).filter_map(|node| admit(node, OWNER)).collect();
    let of_one_node: Vec<_> = (0..200).filter_map(|user| admit(201, OTHER + user)).collect();
    assert_eq!((of_one_user.len(), of_one_node.len()), (32, 128));
    assert!(admit(202, OTHER).is_some());
    drop((of_one_user, of_one_node));
    assert!(admit(201, OWNER).is_some());
}
