use std::fs::{self, File};
use std::os::unix::fs::symlink;

use super::*;
use crate::syscall::marshal::{Fixup, Place, Request, SLOT_BYTES, place};
use crate::syscall::table::NR_END;

const SLOT: u64 = 0x5500_0000_0000;

fn bounds(profile: Profile, directory: &Path) -> Bounds {
    Bounds { profile, directory: directory.to_owned() }
}

/// Checks a call with `path` in each of its path arguments, and returns the call as home would execute it.
fn made(bounds: &Bounds, nr: u32, mut args: [u64; 6], path: &Path) -> Result<Placed, i32> {
    let text = [path.as_os_str().as_encoded_bytes(), b"\0"].concat();
    let mut fixups = Vec::new();
    for i in row(nr).into_iter().flat_map(paths_of) {
        args[i] = 0;
        fixups.push(Fixup { place: Place::Arg(u8::try_from(i).unwrap()), target: 0 });
    }
    let slot_bytes = u32::try_from(text.len()).unwrap();
    let request = Request { nr, args, fixups, slot_bytes, outputs: vec![], anchor: None };
    let mut placed = place(request, &text, SLOT, SLOT_BYTES).map_err(|_| libc::ENOSYS)?;
    let slot = SLOT..SLOT + u64::from(SLOT_BYTES);
    Confinement::new(bounds.clone()).admit((std::process::id(), slot), nr, &mut placed, |id| id == FAMILY)?;
    Ok(placed)
}

const FAMILY: u32 = 4242;

/// Checks every call that can be forwarded, with all arguments zero except paths, and returns the results by name.
fn all(profile: Profile, directory: &Path, path: &Path) -> Vec<(&'static str, Result<Placed, i32>)> {
    let bounds = bounds(profile, directory);
    let made = (0..NR_END).map(|nr| (crate::syscall::name(nr), made(&bounds, nr, [0; 6], path)));
    made.filter(|(_, made)| *made != Err(libc::ENOSYS)).collect()
}

/// Name fragments of the calls that affect other processes or files regardless of their arguments.
const OTHERS: [&str; 22] = [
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
fn whoever_computes_reaches_what_is_open_and_nothing_else() {
    let directory = tempfile::tempdir().unwrap();
    let inside = directory.path().join("file");
    File::create(&inside).unwrap();
    let all = all(Profile::Compute, directory.path(), &inside);
    assert!(all.len() > 200);
    for (name, made) in all {
        let has_path =
            crate::syscall::table::calls().any(|row| row.name == name && paths_of(row).next().is_some());
        let reads_open_file = ["fgetxattr", "flistxattr", "socketpair"].contains(&name);
        let reaches_others = !reads_open_file && OTHERS.iter().any(|part| name.contains(part));
        if has_path || reaches_others {
            assert!(matches!(made, Err(libc::EACCES | libc::EPERM)), "{name}: {made:?}");
        }
    }
    for name in ["read", "write", "ftruncate", "epoll_wait", "wait4", "exit_group", "getppid", "recvmsg"] {
        let nr = crate::syscall::table::calls().find(|row| row.name == name).unwrap().nr;
        assert!(
            self::made(&bounds(Profile::Compute, directory.path()), nr, [0; 6], &inside).is_ok(),
            "{name}"
        );
    }
}

#[test]
fn paths_are_followed_to_where_they_lead() {
    let directory = tempfile::tempdir().unwrap();
    let (own, other) = (directory.path().join("own"), directory.path().join("other"));
    [&own, &other].into_iter().for_each(|directory| fs::create_dir(directory).unwrap());
    File::create(other.join("secret")).unwrap();
    File::create(own.join("file")).unwrap();
    symlink(&other, own.join("out")).unwrap();
    symlink(other.join("new"), own.join("dangling")).unwrap();
    symlink("file", own.join("link")).unwrap();
    let bounds = bounds(Profile::Files, &fs::canonicalize(&own).unwrap());
    for row in crate::syscall::table::calls().filter(|row| paths_of(row).next().is_some()) {
        for outside in [
            other.join("secret"),
            own.join("../other/secret"),
            own.join("out/secret"),
            "/proc/self/mem".into(),
        ] {
            let made = made(&bounds, row.nr, [0; 6], &outside);
            assert!(
                matches!(made, Err(libc::EACCES | libc::EPERM | libc::ENOSYS)),
                "{} {outside:?}: {made:?}",
                row.name
            );
        }
    }
    let open = |path: &Path, flags: i32| {
        let args = [0, flags.unsigned_abs().into(), 0, 0, 0, 0];
        let placed = made(&bounds, 2, args, path)?;
        let mut call = placed.clone();
        let call = Contained::check(2, &mut call, SLOT..SLOT + u64::from(SLOT_BYTES)).unwrap();
        Ok(PathBuf::from(String::from_utf8(call.text(0).unwrap().to_vec()).unwrap()))
    };
    assert_eq!(open(&own.join("link"), libc::O_RDWR), Ok(bounds.directory.join("file")));
    assert_eq!(open(&own.join("new"), libc::O_CREAT | libc::O_WRONLY), Ok(bounds.directory.join("new")));
    assert_eq!(open(&own.join("none/new"), libc::O_RDONLY), Err(libc::ENOENT));
    assert_eq!(open(&other.join("none/new"), libc::O_RDONLY), Err(libc::EACCES));
    assert_eq!(open(&own.join("dangling"), libc::O_CREAT | libc::O_WRONLY), Err(libc::ENOENT));
    assert!(open(Path::new("/etc/passwd"), libc::O_RDONLY).is_ok());
    assert_eq!(open(Path::new("/etc/passwd"), libc::O_RDWR), Err(libc::EACCES));
    assert!(open(Path::new("/dev/null"), libc::O_RDWR).is_ok());
    let rename = |name: &str| made(&bounds, 82, [0; 6], &own.join(name)).is_ok();
    assert!(rename("file") && !rename("link") && !rename("out"));
}

#[test]
fn paths_are_resolved_with_the_permissions_of_the_process() {
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    if !rustix::process::geteuid().is_root() {
        return println!("this needs root");
    }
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
    let pid = cat.id();
    let place = |path: &str| {
        let named = paths::named(pid, libc::AT_FDCWD, path.as_bytes())?;
        paths::place(pid, &named, true).map(|place| place.path)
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
    let bounds = bounds(Profile::Files, Path::new("/nowhere"));
    for nr in [62, 129, 200, 234, 297] {
        let signal = |to: u64| made(&bounds, nr, [to, to, 0, 0, 0, 0], Path::new("")).is_ok();
        assert!(signal(FAMILY.into()));
        let others = [0, 1, u64::MAX, u64::MAX << 32, (-i64::from(FAMILY)).cast_unsigned()];
        others.into_iter().for_each(|to| assert!(!signal(to), "{nr}: {to}"));
    }
}

#[test]
fn some_commands_are_allowed() {
    let bounds = bounds(Profile::Compute, Path::new("/nowhere"));
    let allowed = |nr, args| made(&bounds, nr, args, Path::new("")).is_ok();
    assert!(allowed(16, [0, 0x5413, 0, 0, 0, 0]) && !allowed(16, [0, 0x5412, 0, 0, 0, 0]));
    assert!(allowed(72, [0, 0, 0, 0, 0, 0]) && !allowed(72, [0, 8, 1, 0, 0, 0]));
    assert!(allowed(157, [15, 0, 0, 0, 0, 0]) && !allowed(157, [0x5961_6d61, 0, 0, 0, 0, 0]));
    assert!(allowed(44, [0; 6]) && !allowed(44, [0, 0, 0, 0, SLOT, 16]));
}

#[test]
fn what_is_refused_is_counted() {
    let mut confinement = Confinement::new(bounds(Profile::Compute, Path::new("/nowhere")));
    let request =
        |nr| Request { nr, args: [0; 6], fixups: vec![], slot_bytes: 0, outputs: vec![], anchor: None };
    for nr in [41, 41, 0] {
        let mut placed = place(request(nr), &[], SLOT, SLOT_BYTES).unwrap();
        let _ = confinement.admit((1, SLOT..SLOT + 4096), nr, &mut placed, |_| false);
    }
    assert_eq!(confinement.refused().collect::<Vec<_>>(), [("socket", 2)]);
}
