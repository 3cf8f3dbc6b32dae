//! Checks that no other user can change the configuration file, since it decides whom root's agent trusts.

use std::io;
use std::path::Path;

use machine::user_files::check_protected;

/// Checks the file and all on the way to it. They must belong to root or to the caller.
pub(super) fn check(file: &Path) -> io::Result<()> {
    let is_regular = check_protected(file)?.metadata().is_file();
    if is_regular { Ok(()) } else { Err(io::Error::other("it is not a regular file")) }
}
