//! The user database as the C library sees it, with all sources of nsswitch.conf(5).

use std::{mem, ptr};

use super::GROUPS_MAX;

/// Returns the groups that a user gets at login, or `None` if the user is unknown. It may wait for a directory server.
#[must_use]
pub fn login_groups(uid: u32) -> Option<Vec<u32>> {
    let (mut strings, mut groups) = (vec![0; PASSWD_ENTRY_BYTES_MAX], vec![0; GROUPS_MAX]);
    // SAFETY: the structure is plain data.
    let (mut entry, mut found): (libc::passwd, _) = (unsafe { mem::zeroed() }, ptr::null_mut());
    // SAFETY: the call writes the two locals, and no more of the buffer than its length.
    let errno =
        unsafe { libc::getpwuid_r(uid, &raw mut entry, strings.as_mut_ptr(), strings.len(), &raw mut found) };
    if errno != 0 || found.is_null() {
        return None;
    }
    let mut count = libc::c_int::try_from(groups.len()).ok()?;
    // SAFETY: the name is a C string in `strings`, which is still alive; the call writes at most `count` groups.
    let listed =
        unsafe { libc::getgrouplist(entry.pw_name, entry.pw_gid, groups.as_mut_ptr(), &raw mut count) };
    Some(groups.get(..usize::try_from(listed).ok()?)?.to_vec())
}

const PASSWD_ENTRY_BYTES_MAX: usize = 64 << 10;
