//! Copies the standard input of a step to each rank. Often only one reads it, while the others wait for that one.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{ioctl_fionbio, retry_on_intr};

use crate::print_message;

/// Copies until no rank reads any more, or each has all of `source`.
pub(super) fn copy<W: AsFd + Write>(source: impl AsFd, pipes: Vec<W>) -> io::Result<()> {
    pipes.iter().try_for_each(|pipe| ioctl_fionbio(pipe, true))?;
    // Each rank has the number of the bytes in `kept` that it has got.
    let mut ranks: Vec<(W, usize)> = pipes.into_iter().map(|pipe| (pipe, 0)).collect();
    let (mut kept, mut chunk, mut has_ended, mut has_warned) =
        (VecDeque::new(), vec![0; CHUNK_BYTES], false, false);
    while !ranks.is_empty() {
        let is_wanted = !has_ended && ranks.iter().any(|(_, sent)| *sent == kept.len());
        let may_read = is_wanted && kept.len() < KEPT_BYTES_MAX;
        if is_wanted && !may_read && !std::mem::replace(&mut has_warned, true) {
            print_message(
                "srun",
                "warning: the input waits for a task that does not read it; --input=0 gives it only to the first",
            );
        }
        let behind = ranks
            .iter()
            .filter(|(_, sent)| *sent < kept.len())
            .map(|(pipe, _)| PollFd::new(pipe, PollFlags::OUT));
        let mut fds: Vec<_> =
            may_read.then(|| PollFd::new(&source, PollFlags::IN)).into_iter().chain(behind).collect();
        retry_on_intr(|| poll(&mut fds, None))?;
        if may_read && !fds[0].revents().is_empty() {
            match retry_on_intr(|| rustix::io::read(&source, &mut chunk)) {
                Ok(count @ 1..) => kept.extend(&chunk[..count]),
                Err(rustix::io::Errno::AGAIN) => {}
                _ => has_ended = true,
            }
        }
        let (front, back) = kept.as_slices();
        ranks.retain_mut(|(pipe, sent)| {
            let rest = sent.checked_sub(front.len()).map_or_else(|| &front[*sent..], |start| &back[start..]);
            match if rest.is_empty() { Ok(0) } else { pipe.write(rest) } {
                Ok(count) => *sent += count,
                Err(error) => return error.kind() == ErrorKind::WouldBlock,
            }
            !has_ended || *sent < kept.len()
        });
        let common = ranks.iter().map(|(_, sent)| *sent).min().unwrap_or(0);
        kept.drain(..common);
        ranks.iter_mut().for_each(|(_, sent)| *sent -= common);
    }
    Ok(())
}

const CHUNK_BYTES: usize = 1 << 16;

/// How far a rank can be ahead of another.
const KEPT_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_that_reads_later_delays_no_other() {
        let text: String = (0..400_000).map(|number: u32| number.to_string()).collect();
        let [(source, mut writer), (first, to_first), (second, to_second)] =
            [(); 3].map(|()| io::pipe().unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| copy(source, vec![to_first, to_second]).unwrap());
            let bytes = text.as_bytes();
            scope.spawn(move || writer.write_all(bytes).unwrap());
            assert!([first, second].into_iter().all(|rank| io::read_to_string(rank).unwrap() == text));
        });
    }
}
