//! Checks that the parts of a description fit together, so that no index or size in it can cause a panic.

use machine::sys::ptrace::SigInfo;
use machine::sys::signal;
use migration::travel::image::ProcessImage;

use super::{AreaOwner, CopyPlace, Description, Object, Process, RunningProcess, WATCH_ID_MAX};
use crate::content::block_count;
use crate::skeleton::Plan;

/// The part of a description that contradicts the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its {0} are invalid")]
pub struct InvalidDescription(&'static str);

impl Description {
    pub(crate) fn check(&self) -> Result<(), InvalidDescription> {
        let require = |is_valid: bool, part| is_valid.then_some(()).ok_or(InvalidDescription(part));
        require(self.processes.len() <= crate::PROCESSES_MAX, "processes")?;
        require(self.processes.first().and_then(Process::running).is_some(), "processes")?;
        require(self.processes.iter().all(|process| self.is_valid_process(process)), "processes")?;
        require(Plan::for_tree(self).is_some_and(|(plan, _)| plan.is_valid()), "process IDs")?;
        require(self.open_files.iter().all(|open| self.is_valid_object(&open.object)), "open files")?;
        let has_owner = |owner| match owner {
            AreaOwner::Process(index) => self.processes.get(index).and_then(Process::running).is_some(),
            AreaOwner::File(index) => self
                .files
                .get(index)
                .is_some_and(|file| !file.is_needed() || file.copy == Some(CopyPlace::Content)),
        };
        require(self.areas.iter().all(|area| has_owner(area.owner)), "memory areas")?;
        let mut ranges = self.areas.iter().flat_map(|area| &area.ranges);
        require(ranges.all(|(start, length)| start.checked_add(*length).is_some()), "memory areas")?;
        require(block_count(self.content_bytes()) == self.digests.len() as u64, "digests")
    }

    fn is_valid_process(&self, process: &Process) -> bool {
        let parent =
            process.position.parent.map(|parent| self.processes.get(parent).and_then(Process::running));
        let Some(RunningProcess { image, executable, mappings, descriptors, settings }) = process.running()
        else {
            return parent.flatten().is_some();
        };
        let is_file = |index: usize| index < self.files.len();
        parent.is_none_or(|parent| parent.is_some())
            && image.pid == process.position.pid
            && is_valid_image(image)
            && settings.threads.len() == image.threads.len()
            && settings.timers.is_sorted_by(|one, next| one.id < next.id)
            && settings.timers.iter().all(|timer| timer.id <= TIMER_ID_MAX)
            && is_file(*executable)
            && mappings.iter().all(|mapping| is_file(mapping.file))
            && mappings
                .iter()
                .flat_map(|mapping| mapping.open_file)
                .all(|index| index < self.open_files.len())
            && descriptors.is_sorted_by(|one, next| one.number < next.number)
            && descriptors.iter().all(|descriptor| descriptor.open_file < self.open_files.len())
    }

    fn is_valid_object(&self, object: &Object) -> bool {
        match *object {
            Object::Stream(number) => number < 3,
            Object::File { file, .. } => file < self.files.len(),
            Object::Pipe(index) => index < self.pipes.len(),
            Object::Socket { pair, end } => pair < self.socket_pairs.len() && end < 2,
            Object::Tcp { connection, end } => connection < self.tcp_connections.len() && end < 2,
            Object::TcpListener(ref listener) => listener.address().is_ok(),
            Object::Terminal { terminal, .. } => terminal < self.terminals.len(),
            Object::ProcessLocks { pid, .. } | Object::Process(pid) => {
                self.processes.iter().any(|process| process.position.pid == pid)
            }
            Object::Inotify(ref watches) => {
                watches.is_sorted_by(|one, next| one.id < next.id)
                    && watches.iter().all(|watch| watch.id <= WATCH_ID_MAX && watch.file < self.files.len())
            }
            Object::Timer { .. }
            | Object::Event { .. }
            | Object::Epoll(_)
            | Object::Signals(_)
            | Object::Sender { .. }
            | Object::Listener { .. } => true,
        }
    }
}

fn is_valid_image(image: &ProcessImage) -> bool {
    let mut pending =
        image.threads.iter().flat_map(|thread| &thread.pending_signals).chain(&image.pending_signals);
    image.threads.first().is_some_and(|leader| leader.tid == image.pid)
        && pending.all(|raw| SigInfo::from_bytes(raw).is_some())
        && image.actions.iter().all(|(number, _)| signal::is_valid(*number))
        && image.mm_fields.auxv.len() <= AUXV_BYTES_MAX
}

/// The highest ID of a timer. The kernel numbers them in sequence, so a restore creates all earlier ones too.
pub(crate) const TIMER_ID_MAX: u32 = 100_000;

const AUXV_BYTES_MAX: usize = 1024;
