//! Before a direct channel opens, calls that are blocked on its descriptor at home are interrupted and continued on the
//! guest.

use bytes::Bytes;
use migration::sys::ptrace::RESTART_ALWAYS;
use migration::travel::image::Rest;

use super::Progress;
use super::transfer::{Buffers, Direction, direction};
use super::usage::{Usage, ways_of};
use crate::guest::Guest;
use crate::guest::answers::is_restart;
use crate::guest::memory::View;
use crate::guest::state::{Kind, Standing, Trapped, Waiting};
use crate::guest::thread::Thread;
use crate::protocol::FromBody;
use crate::ways::Phase;
use crate::ways::protocol::WayId;

impl Guest {
    pub(super) fn recall_calls(&mut self) {
        self.direct.recalled.retain(|tid| self.threads.contains_key(tid));
        let recalling = self.direct.ways.iter().filter(|(_, way)| way.phase == Phase::Recalling);
        let recalling: Vec<WayId> = recalling.map(|(id, _)| id).collect();
        if recalling.is_empty() {
            return;
        }
        let mut awaited = Vec::new();
        let calls: Vec<_> = self
            .threads
            .iter()
            .filter_map(|(tid, thread)| Some((*tid, thread.seq, self.usage_at_home(thread)?)))
            .collect();
        for (tid, seq, usage) in calls {
            let can_go_on_here = !matches!(usage, Usage::Other(_));
            for id in usage.ways().into_iter().filter(|id| recalling.contains(id)) {
                awaited.push(id);
                if !can_go_on_here {
                    self.direct.ways.fold(id);
                } else if self.direct.recalled.insert(tid) {
                    self.send(tid, FromBody::Interrupt { seq }, Bytes::new());
                }
            }
        }
        recalling.into_iter().filter(|id| !awaited.contains(id)).for_each(|id| self.direct.ways.recalled(id));
    }

    /// Returns how the call that home may be executing for this thread uses the channels.
    fn usage_at_home(&self, thread: &Thread) -> Option<Usage> {
        let (ways, process) = (&self.direct.ways, self.processes.get(&thread.pid)?);
        let usage = |nr, args| Usage::of(ways, thread.pid, (nr, args), &View::of(process));
        let copies_or_closes =
            matches!(thread.standing, Standing::Trapped(_, Trapped::Birth(_) | Trapped::Exec));
        match &thread.standing {
            _ if copies_or_closes || process.ending || self.freezing => {
                Some(Usage::Other(ways_of(ways, thread.pid, |_| true)))
            }
            // Only home knows the progress of these calls.
            Standing::Waiting(_, call) if call.is_open || call.rest == Rest::AtHome => {
                Some(Usage::Other(usage(call.nr, &call.args).ways()))
            }
            Standing::Waiting(_, call @ Waiting { kind: Kind::Forwarded { .. }, .. }) => {
                Some(usage(call.nr, &call.args))
            }
            _ => thread.again.as_ref().map(|again| Usage::Other(usage(again.nr, &again.args).ways())),
        }
    }

    /// Returns whether the result comes from our own interruption of the call. The call must then be routed again
    /// instead of returning to the program.
    pub(in crate::guest) fn is_given_back(&mut self, tid: u32, call: &mut Waiting, result: i64) -> bool {
        if !self.direct.recalled.remove(&tid) {
            return false;
        }
        let buffers =
            self.process_of(tid).and_then(|process| Buffers::of((call.nr, &call.args), &View::of(process)));
        let moved = call.moved + result.max(0).cast_unsigned();
        let is_cut = result > 0
            && direction(call.nr) == Some(Direction::Out)
            && buffers.is_some_and(|buffers| moved < buffers.total());
        if is_cut || was_interrupted(result) {
            let has_slept = call.is_again || result != RESTART_ALWAYS;
            (call.moved, call.kind) =
                (moved, Kind::Direct(Box::new(Progress { has_slept, ..Progress::default() })));
        }
        matches!(call.kind, Kind::Direct(_))
    }
}

pub(super) fn was_interrupted(result: i64) -> bool {
    is_restart(result) || result == -i64::from(libc::EINTR)
}
