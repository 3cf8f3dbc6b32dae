//! What a home warden turns to when nothing is under way.

/// What there is to do, and who is left.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Standing {
    /// A process of the family has a new program that has not begun.
    pub(crate) has_programs: bool,
    /// The body is gone.
    pub(crate) is_lost: bool,
    /// The family needs home.
    pub(crate) is_summoned: bool,
    /// An agent has asked for something that takes time.
    pub(crate) has_questions: bool,
    /// The family is at a guest.
    pub(crate) is_away: bool,
    /// Every process of the family has ended.
    pub(crate) has_ended: bool,
    /// No agent is there any more.
    pub(crate) is_alone: bool,
}

/// What comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    /// New programs follow their family.
    Programs,
    /// Every process of the family ends.
    EndFamily,
    /// The family is brought home, since it needs that.
    ComeHome,
    /// An agent is answered.
    Answer,
    /// Nothing is left to do.
    Leave,
}

/// The most urgent first; `None`: to wait.
pub(crate) fn next(standing: Standing) -> Option<Turn> {
    let Standing { has_programs, is_lost, is_summoned, has_questions, is_away, has_ended, is_alone } =
        standing;
    match () {
        // Whoever has just started one has the program at home, which can go on there.
        () if has_programs => Some(Turn::Programs),
        () if is_lost => Some(Turn::EndFamily),
        // A thread of it waits for that.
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
        assert_eq!(next(all), Some(Turn::Answer), "nobody is left to come home");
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
