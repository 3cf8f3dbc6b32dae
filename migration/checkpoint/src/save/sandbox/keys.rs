//! Detects the keys that a thread reaches only through its own, its process's or its session's keyring; see keyrings(7).
//!
//! A restored program gets a new session keyring, with a link to its user's. Naming the session keyring in a call would give one to a thread
//! that has none, so each thread instead looks for the keys that its user can see.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::procfs;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::memory::open_memory;
use migration::process::remote::Injector;
use migration::process::scratch;
use migration::process::tracee::Waiter;
use rustix::process::geteuid;

use crate::save::SaveError;

pub(super) fn has_own_keys(
    frozen: &mut FrozenProcess,
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<bool, SaveError> {
    let listed = match procfs::read_bytes("/proc/keys") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        listed => listed?,
    };
    let keys = candidates(&String::from_utf8_lossy(&listed), geteuid().as_raw());
    if keys.is_empty() {
        return Ok(false);
    }
    let memory = open_memory(frozen.pid)?;
    let at = frozen.inject_in_leader(area, waiter, |remote| scratch::map(remote, &memory))?;
    let mut search = || {
        for index in 0..frozen.threads.len() {
            let query = |remote: &mut Injector<'_>| Ok(reaches_any(remote, (&memory, at), &keys));
            if frozen.inject_in_thread(index, area, waiter, query)?? {
                return Ok(true);
            }
        }
        Ok::<_, SaveError>(false)
    };
    let found = search();
    frozen.inject_in_leader(area, waiter, |remote| scratch::unmap(remote, at))?;
    found
}

/// Returns the IDs of the live keys of `uid` and root in `/proc/keys`, without those that every login or service has.
fn candidates(listed: &str, uid: u32) -> Vec<u64> {
    let parse = |line: &str| {
        let [id, flags, _, expiry, _, owner, _, kind, name, ..] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let is_usual = match kind {
            "keyring" => USUAL_KEYRINGS.iter().any(|prefix| name.starts_with(prefix)),
            _ => name == "invocation_id:",
        };
        // The flags show whether a key is revoked, dead, negative or invalidated.
        let is_live = expiry != "expd" && !flags.contains(['R', 'D', 'N', 'i']);
        let is_relevant = is_live && !is_usual && [0, uid].contains(&owner.parse().ok()?);
        u64::from_str_radix(id, 16).ok().filter(|_| is_relevant)
    };
    listed.lines().filter_map(parse).collect()
}

/// Returns whether a thread finds one of the keys, but not in its user's keyring. `at` is the scratch page.
fn reaches_any(
    remote: &mut Injector<'_>,
    (memory, at): (&File, u64),
    keys: &[u64],
) -> Result<bool, SaveError> {
    for &key in keys {
        let args = [libc::KEYCTL_DESCRIBE.into(), key, at, DESCRIPTION_BYTES_MAX as u64];
        let Ok(length) = remote.call(libc::SYS_keyctl, args)? else { continue };
        if length > DESCRIPTION_BYTES_MAX as u64 {
            // It cannot be looked up by name. With the usual permissions, only a possessor gets its ID.
            if remote.call(libc::SYS_keyctl, [libc::KEYCTL_GET_KEYRING_ID.into(), key, 0])?.is_ok() {
                return Ok(true);
            }
            continue;
        }
        // The text is `TYPE;UID;GID;PERMISSIONS;NAME`.
        let mut text = [0; DESCRIPTION_BYTES_MAX];
        memory.read_exact_at(&mut text, at)?;
        let mut separators = (at..).zip(text).filter(|(_, byte)| *byte == b';').map(|(address, _)| address);
        let (Some(type_end), Some(last)) = (separators.next(), separators.nth(2)) else { continue };
        memory.write_all_at(&[0], type_end)?;
        // Without the third argument, the kernel creates no key.
        if remote.call(libc::SYS_request_key, [at, last + 1, 0, 0])? != Ok(key) {
            continue;
        }
        let of_user = i64::from(libc::KEY_SPEC_USER_KEYRING).cast_unsigned();
        if remote.call(libc::SYS_keyctl, [libc::KEYCTL_SEARCH.into(), of_user, at, last + 1, 0])? != Ok(key) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The starts of the names of the keyrings that the kernel creates. Their keys are listed too.
const USUAL_KEYRINGS: [&str; 7] = ["_tid:", "_pid:", "_ses:", "_uid.", "_uid_ses.", "_persistent.", "."];

const DESCRIPTION_BYTES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_and_unusual_keys_of_the_user_and_root_are_examined() {
        let listed = "\
00000001 I--Q---     1 perm 1f3f0000  1000 65534 keyring   _uid_ses.1000: 1
00000002 I--Q---     9 perm 3f030000  1000  1000 keyring   _ses: 2
00000003 I--Q---     1 perm 0b0b0000     0     0 user      invocation_id: 16
0000000a I--Q---     1   9m 3f010000  1000  1000 user      a token: 4
0000000b I--Q---     1 perm 3f130000     0     0 keyring   named: empty
00000004 IR-Q---     1 expd 3f010000  1000  1000 user      revoked
00000005 I--Q---     1 perm 3f010101  1001  1001 user      foreign: 4
";
        assert_eq!(candidates(listed, 1000), [10, 11]);
    }
}
