//! Reads state that no call shows without changing it for a moment, such as the unread bytes of a terminal.
//!
//! A tree continues if its helper is killed. So a child of the helper does this work, and always puts the state back.

use std::io::{self, Read, Write};

use machine::sys::namespaces::{fork_child, wait_child};
use nix::sys::signal::SigSet;

/// Returns the result of `work`, which runs to its end with all signals blocked, even if this process is killed.
pub(crate) fn read(work: impl FnOnce() -> io::Result<Vec<u8>>) -> io::Result<Vec<u8>> {
    let (reader, mut writer) = io::pipe()?;
    let (mut reader, mut reply) = (Some(reader), Vec::new());
    let childs_reader = &mut reader;
    let child = fork_child(move || {
        // Otherwise a long reply would wait for ever once the parent has died.
        drop(childs_reader.take());
        let detach = || -> io::Result<()> {
            SigSet::all().thread_block()?;
            Ok(rustix::process::setsid().map(drop)?)
        };
        let result = detach().and_then(|()| work());
        let has_failed = result.is_err();
        let sent = writer.write_all(&result.unwrap_or_else(|error| error.to_string().into_bytes()));
        i32::from(has_failed || sent.is_err())
    });
    let child = child.map_err(io::Error::other)?;
    let received = reader.map(|mut reader| reader.read_to_end(&mut reply)).transpose();
    let status = wait_child(child).map_err(io::Error::other)?;
    match status.code() {
        Some(0) => received.map(|_| reply),
        Some(_) => Err(io::Error::other(String::from_utf8_lossy(&reply))),
        None => Err(io::Error::other("the process that examines it has been killed")),
    }
}

/// Like [`read`], for work that answers a question.
pub(crate) fn ask(work: impl FnOnce() -> io::Result<bool>) -> io::Result<bool> {
    Ok(read(|| Ok(vec![work()?.into()]))? == [1])
}
