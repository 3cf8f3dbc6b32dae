//! Chooses the next task of an idle home warden.

/// The conditions from which a home warden chooses what to do next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WardenState {
    /// A process of the family has called `execve`, and its new program has not started yet.
    pub(crate) has_pending_exec: bool,
    /// The family's bodies have been lost with their guest.
    pub(crate) is_lost: bool,
    /// The last process waits with its exit for the family's shared memory.
    pub(crate) is_last_exit_held: bool,
    /// The family needs to be recalled home.
    pub(crate) needs_recall: bool,
    /// An agent has sent a long-running request.
    pub(crate) has_agent_requests: bool,
    /// A new recovery point is due.
    pub(crate) is_point_due: bool,
    /// The guest is silent, and the family's replay should be tried.
    pub(crate) is_rehearsal_due: bool,
    /// The family is at a guest.
    pub(crate) is_away: bool,
    /// Every process of the family has exited.
    pub(crate) has_family_exited: bool,
    /// The family has outlived its processes in order to adopt others.
    pub(crate) is_vacant: bool,
    /// All agents have disconnected.
    pub(crate) agents_disconnected: bool,
}

/// What a home warden does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// Send newly executed programs to their family's guest.
    SendNewPrograms,
    /// Terminate every process of the family, unless it can be recovered.
    TerminateFamily,
    /// Fetch the family's shared memory, and let its last process exit.
    FinishLastExit,
    /// Bring the family home, because it needs to run there.
    Recall,
    /// Serve an agent's request.
    ServeRequest,
    /// Take a new recovery point.
    TakePoint,
    /// Try the replay of a family whose guest is silent.
    Rehearse,
    /// Exit the warden, since nothing is left to do.
    Exit,
}

/// Returns the most urgent thing for a home warden to do, or `None` to keep waiting.
pub(crate) fn choose_action(state: WardenState) -> Option<NextAction> {
    let must_recall = state.needs_recall && !state.has_family_exited;
    // A parallel build may always have a program waiting. A migration sends those while it waits for a guest.
    let defers_programs = state.is_away && !state.is_lost && (must_recall || state.has_agent_requests);
    match () {
        // A process that has just called `execve` has its program at home, where it can continue even if the body is
        // lost.
        () if state.has_pending_exec && !defers_programs => Some(NextAction::SendNewPrograms),
        // Such a family has nothing to lose or to move.
        () if state.is_vacant => Some(NextAction::Exit),
        () if state.is_lost => Some(NextAction::TerminateFamily),
        () if state.is_last_exit_held => Some(NextAction::FinishLastExit),
        // A thread of the family is blocked until the recall.
        () if must_recall => Some(NextAction::Recall),
        () if state.has_agent_requests => Some(NextAction::ServeRequest),
        () if state.is_rehearsal_due => Some(NextAction::Rehearse),
        () if state.is_point_due => Some(NextAction::TakePoint),
        () if state.is_away => state.has_family_exited.then_some(NextAction::Exit),
        () => state.agents_disconnected.then_some(NextAction::Exit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_comes_first() {
        let mut all = WardenState {
            has_pending_exec: true,
            is_lost: true,
            is_last_exit_held: true,
            needs_recall: true,
            has_agent_requests: true,
            is_point_due: true,
            is_rehearsal_due: true,
            is_away: true,
            has_family_exited: true,
            is_vacant: false,
            agents_disconnected: true,
        };
        assert_eq!(choose_action(all), Some(NextAction::SendNewPrograms));
        all.has_pending_exec = false;
        assert_eq!(choose_action(WardenState { is_vacant: true, ..all }), Some(NextAction::Exit));
        assert_eq!(choose_action(all), Some(NextAction::TerminateFamily));
        all.is_lost = false;
        assert_eq!(choose_action(all), Some(NextAction::FinishLastExit));
        all.is_last_exit_held = false;
        assert_eq!(choose_action(WardenState { has_family_exited: false, ..all }), Some(NextAction::Recall));
        assert_eq!(
            choose_action(all),
            Some(NextAction::ServeRequest),
            "a family that has exited needs no recall"
        );
        all.needs_recall = false;
        assert_eq!(choose_action(all), Some(NextAction::ServeRequest));
        all.has_agent_requests = false;
        assert_eq!(choose_action(all), Some(NextAction::Rehearse));
        all.is_rehearsal_due = false;
        assert_eq!(choose_action(all), Some(NextAction::TakePoint));
        all.is_point_due = false;
        assert_eq!(choose_action(all), Some(NextAction::Exit));
    }

    #[test]
    fn new_programs_do_not_starve_recalls_and_requests() {
        let busy = WardenState { has_pending_exec: true, is_away: true, ..WardenState::default() };
        assert_eq!(choose_action(busy), Some(NextAction::SendNewPrograms));
        assert_eq!(choose_action(WardenState { needs_recall: true, ..busy }), Some(NextAction::Recall));
        let asked = WardenState { has_agent_requests: true, ..busy };
        assert_eq!(choose_action(asked), Some(NextAction::ServeRequest));
        assert_eq!(choose_action(WardenState { is_away: false, ..asked }), Some(NextAction::SendNewPrograms));
    }

    #[test]
    fn warden_runs_while_its_family_is_away_or_an_agent_is_connected() {
        let at_home = WardenState::default();
        assert_eq!(choose_action(at_home), None);
        assert_eq!(
            choose_action(WardenState { agents_disconnected: true, ..at_home }),
            Some(NextAction::Exit)
        );
        assert_eq!(choose_action(WardenState { agents_disconnected: true, is_away: true, ..at_home }), None);
    }
}
