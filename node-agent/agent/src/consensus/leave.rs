//! Checks whether a node can leave the cluster, or be revoked, without losing anything.

use cluster::State;
use machine::exit::{ExitCode, Failure};
use protocol::view::Process;
use transport::NodeId;

use crate::node::LocalNode;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;

/// The agent state that is needed to check whether a node can leave the cluster without losing programs or the CA key.
#[derive(Debug)]
pub(crate) struct LeaveCheck<'a> {
    pub(crate) node: &'a LocalNode,
    pub(crate) has_ca_key: bool,
    pub(crate) cluster_state: &'a State,
    pub(crate) peers: &'a Peers,
    pub(crate) programs: &'a ProcessRegistry,
}

impl LeaveCheck<'_> {
    /// Fails if this node's leaving the cluster would lose programs, tasks or the CA key.
    pub(crate) fn check_leave(&self) -> Result<(), Failure> {
        self.node.check_not_clone("cannot leave the cluster")?;
        let guests = self.programs.families.hosted().count();
        let away = self.programs.families.running_away().count();
        let tasks = self.active_tasks_at(self.node.me.id);
        let (reason, hint) = if self.peers.members.iter().next().is_none() {
            let hint = format!("stop the agent and remove {}", self.node.dirs.state_dir.display());
            ("it is the only node, so the cluster would cease to exist".to_owned(), hint)
        } else if guests > 0 {
            let hint = "move the guest programs home first; list them with: homing ps".into();
            (format!("{guests} programs of other nodes run here"), hint)
        } else if away > 0 {
            let hint = "bring those programs home first; list them with: homing ps".into();
            (format!("{away} programs of this node run on other nodes"), hint)
        } else if tasks > 0 {
            let hint = "wait for the tasks, or cancel their jobs: homing jobs".into();
            (format!("{tasks} tasks of submitted jobs run here, and their results would be lost"), hint)
        } else if self.has_ca_key && !self.has_ca_holder_besides(&self.node.me.name) {
            (ONLY_CA_HOLDER_MESSAGE.into(), self.copy_ca_hint())
        } else if self.has_ca_key && self.is_ca_rotating() {
            (CA_ROTATION_MESSAGE.into(), CA_ROTATION_HINT.into())
        } else {
            return Ok(());
        };
        let summary = format!("{} cannot leave {}", self.node.me.name, self.node.cluster_name);
        Err(Failure::new(ExitCode::Refused, summary, reason).with_advice(hint))
    }

    /// Fails if revoking node `name` would lose programs, tasks or the CA key, unless `force` is set.
    pub(crate) fn check_revoke(&self, name: &str, force: bool) -> Result<(), Failure> {
        let id = self.peers.members.by_name(name).map(|member| member.id);
        let peer = id.and_then(|id| self.peers.get(id));
        let refused = |reason: String, hint: String| {
            Err(Failure::new(ExitCode::Refused, format!("cannot revoke {name}"), reason).with_advice(hint))
        };
        if force {
            return Ok(());
        }
        // An unreachable node's copy of the CA key is already lost, so it does not prevent revocation.
        let has_ca_key = peer.is_some_and(|peer| peer.has_ca_key && peer.is_connected());
        if has_ca_key && !self.has_ca_key && !self.has_ca_holder_besides(name) {
            return refused(ONLY_CA_HOLDER_MESSAGE.into(), self.copy_ca_hint());
        }
        if has_ca_key && self.is_ca_rotating() {
            return refused(CA_ROTATION_MESSAGE.into(), CA_ROTATION_HINT.into());
        }
        let reports = self.peers.members.iter().filter_map(|member| self.peers.report(member.id));
        let processes = reports.flat_map(|report| &report.processes);
        let moved: Vec<&Process> = processes.filter(|process| process.at != process.home).collect();
        let own = self.programs.families.away_or_moving().filter(|family| family.status.at == name).count();
        let guests = own + moved.iter().filter(|process| process.at == name).count();
        let away = moved.iter().filter(|process| process.home == name).count();
        let tasks = id.map_or(0, |id| self.active_tasks_at(id));
        if guests + away + tasks == 0 {
            return Ok(());
        }
        let reason = format!(
            "{guests} programs of other nodes run there, {away} of its own run elsewhere, and it runs \
             {tasks} tasks of submitted jobs: they would be killed or their results lost"
        );
        let hint = format!("homing drain {name}, or to accept the loss: homing node revoke --now {name}");
        refused(reason, hint)
    }

    /// Returns whether a connected Raft server other than `name` also has the CA key.
    fn has_ca_holder_besides(&self, name: &str) -> bool {
        let others = self.cluster_state.membership.servers().filter(|(_, node)| node.name != name);
        let mut others = others.filter_map(|(id, _)| self.peers.get(id));
        others.any(|peer| peer.has_ca_key && peer.is_connected())
    }

    fn active_tasks_at(&self, node: NodeId) -> usize {
        let running = self.cluster_state.queue.running_tasks();
        running.filter(|(_, _, task)| task.state.node() == Some(node)).count()
            + self.cluster_state.queue.tasks_suspended_at(node).count()
    }

    fn is_ca_rotating(&self) -> bool {
        self.cluster_state.membership.is_ca_rotating()
    }

    fn copy_ca_hint(&self) -> String {
        let dir = self.node.dirs.ca_dir();
        format!("copy its {} to another server, and restart that server's agent", dir.display())
    }
}

const CA_ROTATION_MESSAGE: &str =
    "a CA rotation is in progress, and this may be the only node with the new CA key";

const CA_ROTATION_HINT: &str = "wait until the rotation has finished: homing ca show";
const ONLY_CA_HOLDER_MESSAGE: &str = "it is the only node with the cluster's CA key: no node could join any more, and within a year all \
 node certificates would expire";
