//! Chooses the next task of an idle home warden.

/// The warden state that determines the next task.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Standing {
    /// A process of the family has called `execve`, and its new program has not started yet.
    pub(crate) has_programs: bool,
    /// The body has been lost.
    pub(crate) is_lost: bool,
    /// The family needs to be recalled home.
    pub(crate) is_summoned: bool,
    /// An agent has sent a long-running request.
    pub(crate) has_questions: bool,
    /// The family is at a guest.
    pub(crate) is_away: bool,
    /// Every process of the family has exited.
    pub(crate) has_ended: bool,
    /// All agents have disconnected.
    pub(crate) is_alone: bool,
}

/// The next task of a home warden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// Send newly executed programs to their family's guest.
    Programs,
    /// Terminate every process of the family.
    EndFamily,
    /// Bring the family home, because it needs to run there.
    ComeHome,
    /// Serve an agent's request.
    Answer,
    /// Exit the warden, since nothing is left to do.
    Leave,
}

/// Returns the most urgent task, or `None` to keep waiting.
pub(crate) fn next(standing: Standing) -> Option<Turn> {
    let Standing { has_programs, is_lost, is_summoned, has_questions, is_away, has_ended, is_alone } =
        standing;
    match () {
        // A process that has just called `execve` has its program at home, where it can continue even if the body is
        // lost.
        () if has_programs => Some(Turn::Programs),
        () if is_lost => Some(Turn::EndFamily),
        // A thread of the family is blocked until the recall.
        () if is_summoned && !has_ended => Some(Turn::ComeHome),
        () if has_questions => Some(Turn::Answer),
        () if is_away => has_ended.then_some(Turn::Leave),
        () => is_alone.then_some(Turn::Leave),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_comes_first() {
        let mut all = Standing {
            has_programs: true,
            is_lost: true,
            is_summoned: true,
            has_questions: true,
            is_away: true,
            has_ended: true,
            is_alone: true,
        };
        assert_eq!(next(all), Some(Turn::Programs));
        all.has_programs = false;
        assert_eq!(next(all), Some(Turn::EndFamily));
        all.is_lost = false;
        assert_eq!(next(Standing { has_ended: false, ..all }), Some(Turn::ComeHome));
        assert_eq!(next(all), Some(Turn::Answer), "a family that has exited needs no recall");
        all.is_summoned = false;
        assert_eq!(next(all), Some(Turn::Answer));
        all.has_questions = false;
        assert_eq!(next(all), Some(Turn::Leave));
    }

    #[test]
    fn a_warden_stays_as_long_as_its_family_is_away_or_somebody_asks() {
        let at_home = Standing::default();
        assert_eq!(next(at_home), None);
        assert_eq!(next(Standing { is_alone: true, ..at_home }), Some(Turn::Leave));
        assert_eq!(next(Standing { is_alone: true, is_away: true, ..at_home }), None);
    }
}
