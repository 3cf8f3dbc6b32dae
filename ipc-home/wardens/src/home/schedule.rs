//! Chooses the next task of an idle home warden.

/// The conditions from which a home warden chooses what to do next.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WardenState {
    /// A process of the family has called `execve`, and its new program has not started yet.
    pub(crate) has_new_programs: bool,
    /// The family's bodies have been lost with their guest.
    pub(crate) is_lost: bool,
    /// The family needs to be recalled home.
    pub(crate) needs_recall: bool,
    /// An agent has sent a long-running request.
    pub(crate) has_requests: bool,
    /// The family is at a guest.
    pub(crate) is_away: bool,
    /// Every process of the family has exited.
    pub(crate) has_ended: bool,
    /// All agents have disconnected.
    pub(crate) agents_have_left: bool,
}

/// What a home warden does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextTask {
    /// Send newly executed programs to their family's guest.
    SendPrograms,
    /// Terminate every process of the family.
    EndFamily,
    /// Bring the family home, because it needs to run there.
    ComeHome,
    /// Serve an agent's request.
    ServeRequest,
    /// Exit the warden, since nothing is left to do.
    Exit,
}

/// Returns the most urgent thing for a home warden to do, or `None` to keep waiting.
pub(crate) fn choose_task(state: WardenState) -> Option<NextTask> {
    match () {
        // A process that has just called `execve` has its program at home, where it can continue even if the body is
        // lost.
        () if state.has_new_programs => Some(NextTask::SendPrograms),
        () if state.is_lost => Some(NextTask::EndFamily),
        // A thread of the family is blocked until the recall.
        () if state.needs_recall && !state.has_ended => Some(NextTask::ComeHome),
        () if state.has_requests => Some(NextTask::ServeRequest),
        () if state.is_away => state.has_ended.then_some(NextTask::Exit),
        () => state.agents_have_left.then_some(NextTask::Exit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_comes_first() {
        let mut all = WardenState {
            has_new_programs: true,
            is_lost: true,
            needs_recall: true,
            has_requests: true,
            is_away: true,
            has_ended: true,
            agents_have_left: true,
        };
        assert_eq!(choose_task(all), Some(NextTask::SendPrograms));
        all.has_new_programs = false;
        assert_eq!(choose_task(all), Some(NextTask::EndFamily));
        all.is_lost = false;
        assert_eq!(choose_task(WardenState { has_ended: false, ..all }), Some(NextTask::ComeHome));
        assert_eq!(
            choose_task(all),
            Some(NextTask::ServeRequest),
            "a family that has exited needs no recall"
        );
        all.needs_recall = false;
        assert_eq!(choose_task(all), Some(NextTask::ServeRequest));
        all.has_requests = false;
        assert_eq!(choose_task(all), Some(NextTask::Exit));
    }

    #[test]
    fn warden_runs_while_its_family_is_away_or_an_agent_is_connected() {
        let at_home = WardenState::default();
        assert_eq!(choose_task(at_home), None);
        assert_eq!(choose_task(WardenState { agents_have_left: true, ..at_home }), Some(NextTask::Exit));
        assert_eq!(choose_task(WardenState { agents_have_left: true, is_away: true, ..at_home }), None);
    }
}
