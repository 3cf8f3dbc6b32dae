use std::fs::{self, File};
use std::os::unix::fs::symlink;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;

use super::*;
use crate::syscall::marshal::{Fixup, PointerSite, Request, SLOT_BYTES, relocate};
use crate::syscall::table::NR_END;

const SLOT: RemoteAddr = RemoteAddr::new(0x5500_0000_0000);

fn policy(profile: Profile, directory: &Path) -> ConfinementPolicy {
    ConfinementPolicy { profile, start_dir: directory.to_owned() }
}

/// Checks a call with `path` in each of its path arguments, and returns the call as home would execute it.
fn check_call(
    allowed: &ConfinementPolicy,
    nr: u32,
    mut args: [u64; 6],
    path: &Path,
) -> Result<RelocatedCall, i32> {
    let text = [path.as_os_str().as_encoded_bytes(), b"\0"].concat();
    let mut fixups = Vec::new();
    for i in row(nr).into_iter().flat_map(path_args) {
        args[i] = 0;
        fixups.push(Fixup { place: PointerSite::Arg(u8::try_from(i).unwrap()), points_to: 0 });
    }
    let slot_bytes = u32::try_from(text.len()).unwrap();
    let request = Request { nr, args, fixups, slot_bytes, outputs: vec![], restart_buffer: None };
    let mut placed = relocate(request, &text, SLOT, SLOT_BYTES).map_err(|_| libc::ENOSYS)?;
    let slot = SLOT..SLOT + u64::from(SLOT_BYTES);
    Confinement::new(allowed.clone())
        .authorize((LocalPid::own(), slot), nr, &mut placed, |id| id.get() == FAMILY_PID)?;
    Ok(placed)
}

const FAMILY_PID: u32 = 4242;

/// Checks every call that can be forwarded, with all arguments zero except paths, and returns the results by name.
fn check_all_calls(
    profile: Profile,
    directory: &Path,
    path: &Path,
) -> Vec<(&'static str, Result<RelocatedCall, i32>)> {
    let bounds = policy(profile, directory);
    let result = (0..NR_END).map(|nr| (crate::syscall::name(nr), check_call(&bounds, nr, [0; 6], path)));
    result.filter(|(_, result)| *result != Err(libc::ENOSYS)).collect()
}

/// Name fragments of the calls that affect other processes or files regardless of their arguments.
const ALWAYS_DENIED: [&str; 22] = [
    "socket",
    "connect",
    "bind",
    "listen",
    "exec",
    "kill",
    "sigqueue",
    "mount",
    "pidfd",
    "sem",
    "msgget",
    "msgsnd",
    "msgrcv",
    "mq_open",
    "mq_unlink",
    "setuid",
    "setgid",
    "setgroups",
    "setpriority",
    "handle",
    "root",
    "xattr",
];

#[test]
fn compute_profile_allows_only_open_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let inside = directory.path().join("file");
    File::create(&inside).unwrap();
    let results = check_all_calls(Profile::Compute, directory.path(), &inside);
    assert!(results.len() > 200);
    for (name, result) in results {
        let has_path =
            crate::syscall::table::calls().any(|row| row.name == name && path_args(row).next().is_some());
        let reads_open_file = ["fgetxattr", "flistxattr", "socketpair"].contains(&name);
        let reaches_others = !reads_open_file && ALWAYS_DENIED.iter().any(|part| name.contains(part));
        if has_path || reaches_others {
            assert!(matches!(result, Err(libc::EACCES | libc::EPERM)), "{name}: {result:?}");
        }
    }
    for name in ["read", "write", "ftruncate", "epoll_wait", "wait4", "exit_group", "getppid", "recvmsg"] {
        let nr = crate::syscall::table::calls().find(|row| row.name == name).unwrap().nr;
        assert!(
            self::check_call(&policy(Profile::Compute, directory.path()), nr, [0; 6], &inside).is_ok(),
            "{name}"
        );
    }
}

#[test]
fn paths_are_checked_after_resolving_links() {
    let directory = tempfile::tempdir().unwrap();
    let (own, other) = (directory.path().join("own"), directory.path().join("other"));
    [&own, &other].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
    File::create(other.join("secret")).unwrap();
    File::create(own.join("file")).unwrap();
    symlink(&other, own.join("out")).unwrap();
    symlink(other.join("new"), own.join("dangling")).unwrap();
    symlink("file", own.join("link")).unwrap();
    let bounds = policy(Profile::Files, &fs::canonicalize(&own).unwrap());
    for row in crate::syscall::table::calls().filter(|row| path_args(row).next().is_some()) {
        for outside in [
            other.join("secret"),
            own.join("../other/secret"),
            own.join("out/secret"),
            "/proc/self/mem".into(),
        ] {
            let result = check_call(&bounds, row.nr, [0; 6], &outside);
            assert!(
                matches!(result, Err(libc::EACCES | libc::EPERM | libc::ENOSYS)),
                "{} {outside:?}: {result:?}",
                row.name
            );
        }
    }
    let open = |path: &Path, flags: i32| {
        let args = [0, flags.unsigned_abs().into(), 0, 0, 0, 0];
        let placed = check_call(&bounds, 2, args, path)?;
        let mut call = placed.clone();
        let call = BoundsCheckedCall::check(2, &mut call, SLOT..SLOT + u64::from(SLOT_BYTES)).unwrap();
        Ok(PathBuf::from(String::from_utf8(call.string_arg(0).unwrap().to_vec()).unwrap()))
    };
    assert_eq!(open(&own.join("link"), libc::O_RDWR), Ok(bounds.start_dir.join("file")));
    assert_eq!(open(&own.join("new"), libc::O_CREAT | libc::O_WRONLY), Ok(bounds.start_dir.join("new")));
    assert_eq!(open(&own.join("none/new"), libc::O_RDONLY), Err(libc::ENOENT));
    assert_eq!(open(&other.join("none/new"), libc::O_RDONLY), Err(libc::EACCES));
    assert_eq!(open(&own.join("dangling"), libc::O_CREAT | libc::O_WRONLY), Err(libc::ENOENT));
    assert_eq!(open(&own.join("../own/file"), libc::O_RDONLY), Ok(bounds.start_dir.join("file")));
    assert_eq!(open(&own.join("../other/../own/file"), libc::O_RDONLY), Err(libc::EACCES));
    let (stat, chdir, listxattr) = (4, 80, 194);
    let on_parent = |nr| check_call(&bounds, nr, [0; 6], directory.path()).is_ok();
    assert_eq!([stat, chdir, listxattr].map(on_parent), [true, false, false]);
    assert!(open(Path::new("/etc/passwd"), libc::O_RDONLY).is_ok());
    assert_eq!(open(Path::new("/etc/passwd"), libc::O_RDWR), Err(libc::EACCES));
    assert!(open(Path::new("/dev/null"), libc::O_RDWR).is_ok());
    let rename = |name: &str| check_call(&bounds, 82, [0; 6], &own.join(name)).is_ok();
    assert!(rename("file") && !rename("link") && !rename("out"));
}

#[test]
#[ignore = "needs root"]
fn paths_are_resolved_with_the_permissions_of_the_process() {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    let directory = tempfile::tempdir().unwrap();
    let top = fs::canonicalize(directory.path()).unwrap();
    let (file, private) = (top.join("file"), top.join("private"));
    fs::create_dir(&private).unwrap();
    for (directory, mode) in [(&top, 0o755), (&private, 0o700)] {
        fs::set_permissions(directory, fs::Permissions::from_mode(mode)).unwrap();
    }
    symlink(&file, private.join("link")).unwrap();
    symlink("/proc/self/cwd", top.join("magic")).unwrap();
    symlink("loop", top.join("loop")).unwrap();
    let mut cat = Command::new("cat");
    cat.uid(4242).gid(4242).current_dir(&top).stdin(Stdio::piped()).stdout(File::create(&file).unwrap());
    let mut cat = cat.spawn().unwrap();
    let pid = LocalPid::new(cat.id());
    let place = |path: &str| {
        let named_path = paths::absolute_path(pid, libc::AT_FDCWD, path.as_bytes())?;
        paths::resolve_as_process(pid, &named_path, true).map(|place| place.path)
    };
    for path in ["file", "/dev/stdout", "/proc/self/cwd/file"] {
        assert_eq!(place(path), Ok(file.clone()), "{path}");
    }
    for path in ["private/link", "private/../file", "private/missing/file", "magic", "/dev/stdin"] {
        assert_eq!(place(path), Err(libc::EACCES), "{path}");
    }
    assert_eq!(place("loop"), Err(libc::ELOOP));
    cat.wait().unwrap();
}

#[test]
fn signals_stay_in_the_family() {
    let bounds = policy(Profile::Files, Path::new("/nowhere"));
    for nr in [62, 129, 200, 234, 297] {
        let signal = |to: u64| check_call(&bounds, nr, [to, to, 0, 0, 0, 0], Path::new("")).is_ok();
        assert!(signal(FAMILY_PID.into()));
        let others = [0, 1, u64::MAX, u64::MAX << 32, (-i64::from(FAMILY_PID)).cast_unsigned()];
        others.into_iter().for_each(|to| assert!(!signal(to), "{nr}: {to}"));
    }
}

#[test]
fn some_commands_are_allowed() {
    let bounds = policy(Profile::Compute, Path::new("/nowhere"));
    let allowed = |nr, args| check_call(&bounds, nr, args, Path::new("")).is_ok();
    assert!(allowed(16, [0, 0x5413, 0, 0, 0, 0]) && !allowed(16, [0, 0x5412, 0, 0, 0, 0]));
    assert!(allowed(72, [0, 0, 0, 0, 0, 0]) && !allowed(72, [0, 8, 1, 0, 0, 0]));
    assert!(allowed(157, [15, 0, 0, 0, 0, 0]) && !allowed(157, [0x5961_6d61, 0, 0, 0, 0, 0]));
    assert!(allowed(44, [0; 6]) && !allowed(44, [0, 0, 0, 0, SLOT.get(), 16]));
}

#[test]
fn denied_calls_are_counted() {
    let mut confinement = Confinement::new(policy(Profile::Compute, Path::new("/nowhere")));
    let request = |nr| Request {
        nr,
        args: [0; 6],
        fixups: vec![],
        slot_bytes: 0,
        outputs: vec![],
        restart_buffer: None,
    };
    for nr in [41, 41, 0] {
        let mut placed = relocate(request(nr), &[], SLOT, SLOT_BYTES).unwrap();
        let _ = confinement.authorize((LocalPid::new(1), SLOT..SLOT + 4096), nr, &mut placed, |_| false);
    }
    assert_eq!(confinement.denied_calls().collect::<Vec<_>>(), [("socket", 2)]);
}
