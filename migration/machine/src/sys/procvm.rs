//! Copies memory between this process and another one, and reads memory that only the kernel can copy.

use std::io::{self, Read};
use std::os::fd::AsRawFd;

use super::{Errno, check};
use crate::pid::LocalPid;
use crate::remote_addr::RemoteAddr;

/// Reads memory of this process that a debugger cannot read, such as `[vvar]`, by copying it through a pipe. At most
/// `PIPE_BUF` bytes.
///
/// # Errors
/// The kernel's error; EFAULT if the address is not mapped.
pub fn read_own_memory(addr: u64, buffer: &mut [u8]) -> io::Result<()> {
    if buffer.len() > libc::PIPE_BUF {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let (mut reader, writer) = io::pipe()?;
    // SAFETY: the kernel only reads the range, and answers EFAULT where it cannot.
    check(unsafe { libc::write(writer.as_raw_fd(), addr as *const libc::c_void, buffer.len()) })?;
    drop(writer);
    reader.read_exact(buffer)
}

/// Reads another process's memory, honouring its page protection: EFAULT where it has no read permission.
///
/// Blocks while a page is missing behind a userfaultfd, so it must not be used on such ranges by the thread that
/// serves the faults.
///
/// # Errors
/// The errno of process_vm_readv(2); EFAULT after a partial read.
pub fn read(pid: LocalPid, addr: RemoteAddr, buffer: &mut [u8]) -> Result<(), Errno> {
    if buffer.is_empty() {
        return Ok(());
    }
    let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let remote = libc::iovec { iov_base: addr.get() as *mut libc::c_void, iov_len: buffer.len() };
    // SAFETY: `local` covers exactly the buffer; `remote` is only interpreted in the other process.
    let done = check(unsafe { libc::process_vm_readv(pid.raw(), &local, 1, &remote, 1, 0) })?;
    if done == buffer.len() as u64 { Ok(()) } else { Err(Errno(libc::EFAULT)) }
}

/// Reads several ranges of another process's memory, each given by its address and length, into one new buffer. Like
/// [`read`], it honours page protection and blocks on missing pages.
///
/// # Errors
/// The errno of process_vm_readv(2), which takes at most 1024 ranges; EFAULT after a partial read.
pub fn read_ranges(
    pid: LocalPid,
    ranges: impl Iterator<Item = (RemoteAddr, usize)>,
) -> Result<Vec<u8>, Errno> {
    let to_iovec = |(addr, iov_len): (RemoteAddr, _)| libc::iovec { iov_base: addr.get() as *mut _, iov_len };
    let remote: Vec<libc::iovec> = ranges.map(to_iovec).collect();
    let length = remote.iter().map(|range| range.iov_len).sum();
    let mut data = Vec::<u8>::with_capacity(length);
    let local = libc::iovec { iov_base: data.as_mut_ptr().cast(), iov_len: length };
    // SAFETY: `local` lies within the capacity of `data`; `remote` is only interpreted in the other process.
    let done = check(unsafe {
        libc::process_vm_readv(pid.raw(), &local, 1, remote.as_ptr(), remote.len() as u64, 0)
    })?;
    if done != length as u64 {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: the kernel has just written all these bytes.
    unsafe { data.set_len(length) };
    Ok(data)
}

/// Writes another process's memory, honouring its page protection: EFAULT where it has no write permission.
///
/// # Errors
/// The errno of process_vm_writev(2); EFAULT after a partial write.
pub fn write(pid: LocalPid, addr: RemoteAddr, data: &[u8]) -> Result<(), Errno> {
    if data.is_empty() {
        return Ok(());
    }
    let local = libc::iovec { iov_base: data.as_ptr().cast_mut().cast(), iov_len: data.len() };
    let remote = libc::iovec { iov_base: addr.get() as *mut libc::c_void, iov_len: data.len() };
    // SAFETY: `local` covers exactly the data, which the kernel only reads; `remote` is only interpreted in the
    // other process.
    let done = check(unsafe { libc::process_vm_writev(pid.raw(), &local, 1, &remote, 1, 0) })?;
    if done == data.len() as u64 { Ok(()) } else { Err(Errno(libc::EFAULT)) }
}
