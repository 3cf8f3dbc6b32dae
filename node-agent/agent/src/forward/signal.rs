//! Signals a process on behalf of a user at another node.

use jobs::tree;
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::Response;
use rustix::process::Signal;

use crate::access::Caller;
use crate::access::permissions::Action;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::arguments::command_lines;

impl ProcessRegistry {
    /// Sends a signal to a process of this node for a caller at another node.
    pub(crate) fn signal_process(
        &mut self,
        caller: Caller,
        pid: u32,
        signal: i32,
        peers: &Peers,
    ) -> Result<Response, Failure> {
        let summary = format!("cannot send a signal to process {pid} of {}", self.supervisor.node_name);
        // The agent would bypass the kernel's checks of a local caller, such as its PID namespace and security modules.
        if caller.via.is_none() {
            let reason = "the agent sends signals only for users at other nodes";
            return Err(Failure::new(ExitCode::NotAllowed, summary, reason).with_advice("use kill(1)"));
        }
        let process = self.find_process(pid, caller, peers)?;
        if let Some(&owner) = process.uids.iter().find(|&&owner| !caller.is_allowed(Action::Signal, owner)) {
            let reason = format!("it belongs to {}", user_name(owner));
            let failure = Failure::new(ExitCode::NotAllowed, summary, reason);
            return Err(failure.with_advice("ask its owner or root"));
        }
        let Some(signal) = Signal::from_named_raw(signal) else {
            return Err(Failure::new(ExitCode::Usage, summary, format!("there is no signal {signal}")));
        };
        let line = command_lines(self.managed.get(pid).map(|_| &process), caller).remove(&pid);
        tree::signal_process_as(caller.signalling_uid(process.uids[0]), &process, signal)
            .map_err(|error| Failure::new(ExitCode::Failed, summary, error))?;
        Ok(Response::Signalled { command: line.unwrap_or(process.comm) })
    }
}
