//! A program's signal actions. Home's kernel must know which signals are ignored or caught and how children are reaped.
//! The handlers themselves run in the body.

use std::collections::{BTreeMap, BTreeSet};

use machine::sys::signal::is_catchable;
use migration::leave::deputize::deputy_sigaction;
use migration::travel::image::SignalAction;

/// The actions by signal number. Missing signals have the default action.
#[derive(Clone, Debug)]
pub(crate) struct SignalActions(BTreeMap<i32, SignalAction>);

impl SignalActions {
    pub(crate) fn new(actions: &[(i32, SignalAction)]) -> SignalActions {
        SignalActions(actions.iter().copied().collect())
    }

    pub(crate) fn get(&self, signal: i32) -> SignalAction {
        self.0.get(&signal).copied().unwrap_or_default()
    }

    /// Records an action, and returns whether the deputy's counterpart of it must change.
    pub(crate) fn set(&mut self, signal: i32, action: SignalAction) -> bool {
        // The number comes from the guest, which is not trusted.
        if !is_catchable(signal) {
            return false;
        }
        let former = self.0.insert(signal, action).unwrap_or_default();
        deputy_sigaction(signal, former) != deputy_sigaction(signal, action)
    }

    /// Adds an ignored SIGTRAP to the captured actions of a body, because homing's own traps reset it to the default in
    /// a guest's kernel.
    pub(crate) fn add_ignored_sigtrap(&self, actions: &mut Vec<(i32, SignalAction)>) {
        let action = self.get(libc::SIGTRAP);
        if action.is_ignored() && actions.iter().all(|(signal, _)| *signal != libc::SIGTRAP) {
            actions.push((libc::SIGTRAP, action));
        }
    }

    /// Returns the changes that turn these actions into those of a captured image.
    pub(crate) fn changes_to(&self, mut captured: Vec<(i32, SignalAction)>) -> Vec<(i32, SignalAction)> {
        self.add_ignored_sigtrap(&mut captured);
        let wanted = SignalActions::new(&captured);
        // The image omits default actions, and only home knows how children are reaped.
        let handled = self.0.iter().filter(|(_, action)| action.handler != 0);
        let signals: BTreeSet<i32> = handled.chain(&wanted.0).map(|(signal, _)| *signal).collect();
        let changed = signals.into_iter().filter(|signal| self.get(*signal) != wanted.get(*signal));
        changed.map(|signal| (signal, wanted.get(signal))).collect()
    }
}
