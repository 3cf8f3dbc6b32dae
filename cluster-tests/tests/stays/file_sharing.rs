//! The file cache changes no result of programs that share files, whether they are away or at home.

use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use cluster_tests::lab::{Backend, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate};

use crate::stays::file_cache::{finish, start_script_as};
use crate::stays::file_streams::wait_for_answers;

pub(crate) fn check_rewind() {
    // The nodes' own files are on tmpfs, whose directories keep no state beside the offset.
    let dir = tempfile::tempdir_in(programs_dir().unwrap()).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    fs::write(dir.path().join("entry"), "").unwrap();
    // A directory whose access time is due is not held.
    let later = FileTimes::new().set_accessed(SystemTime::now() + Duration::from_secs(3600));
    File::open(dir.path()).unwrap().set_times(later).unwrap();
    check(&["rewind", dir.path().to_str().unwrap()]);
}

/// Runs a mode of `file_sharing.py` on a guest. The script checks its own results.
pub(crate) fn check(args: &[&str]) {
    check_as(User::Worker, args);
}

pub(crate) fn check_as(user: User, args: &[&str]) {
    let script =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/programs/file_sharing.py")).unwrap();
    let lab = cluster(Backend::Namespaces, 2);
    let mut running = start_script_as(&lab, user, &[], &script, args);
    migrate(&lab, running.pid(), "n2");
    let mut stdin = running.stdin().unwrap();
    writeln!(stdin).unwrap();
    let checked = running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"checked\n"));
    assert!(checked.is_ok(), "{}", running.stderr_so_far());
    wait_for_answers(&lab, running.pid(), 20);
    drop(stdin);
    finish(&lab, running);
}
