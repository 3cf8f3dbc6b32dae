//! Answers calls on names, attributes and the content of files from home's [promises](file_cache).

mod check;

use std::time::Instant;

use file_cache::{Answer, Mode};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use self::check::Checker;
use super::{FamilyEvent, Handler, Verdict};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::marshal::RecordKind;

/// Connects the family's descriptor table to the memory of its bodies.
#[derive(Debug, Default)]
pub(crate) struct FileCacheHandler {
    checker: Checker,
}

impl Handler for FileCacheHandler {
    fn on_call(&mut self, bodies: &mut Bodies, pending: &mut PendingCall) -> Option<Verdict> {
        let (tid, call, now) = (pending.tid, pending.as_thread_call(), Instant::now());
        bodies.uplink.descriptors.uses_cache().then_some(())?;
        let mut answer = bodies.uplink.descriptors.answer(call, now).filter(|_| pending.is_new());
        let memory = bodies.memory_of(tid)?;
        if i64::from(pending.nr) == libc::SYS_getdents64
            && let Some(Answer { address, output, .. }) = &mut answer
            && let Some(filled) =
                RecordKind::Dirent64.preserve_padding(output, RemoteAddr::new(*address), &memory)
        {
            *output = filled.into();
        }
        let is_checking = bodies.permissions.file_cache == Mode::Check;
        match answer {
            Some(answer) if is_checking && self.checker.selects(call.nr, call.decoded, &answer) => {
                self.checker.expect(tid, call.decoded.clone(), answer, &bodies.uplink.descriptors);
                None
            }
            Some(answer) if memory.store(RemoteAddr::new(answer.address), &answer.output).is_ok() => {
                bodies.uplink.on_answered(call, &answer, now);
                Some(Verdict::Return(answer.result))
            }
            _ => {
                self.checker.cancel(tid);
                pending.wants = bodies.uplink.on_unanswered(call, now).filter(|_| pending.is_new());
                None
            }
        }
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        let mode = bodies.permissions.file_cache;
        match event {
            FamilyEvent::ReplyArrived => bodies.uplink.descriptors.on_reply(tid),
            FamilyEvent::CallCompleted { call, result } if mode != Mode::Off => {
                if mode == Mode::Check && self.checker.compare(bodies, tid, result) {
                    bodies.uplink.count_cached_call(tid);
                } else {
                    bodies.uplink.descriptors.on_answered_by_home(call, result);
                }
            }
            FamilyEvent::ThreadExited => self.checker.cancel(tid),
            _ => {}
        }
    }
}
