use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use tempfile::TempDir;

use super::*;

const ANA: u32 = 4242;
const BOB: u32 = 4243;

/// A directory like `/tmp`, with the directories `root`, `ana` and `bob`, each of which has a `file` of its owner.
fn homes() -> TempDir {
    let top = tempfile::tempdir().unwrap();
    fs::set_permissions(&top, Permissions::from_mode(0o1777)).unwrap();
    for (name, uid) in [("root", 0), ("ana", ANA), ("bob", BOB)] {
        let directory = top.path().join(name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("file"), name).unwrap();
        for (path, mode) in [(directory.join("file"), 0o644), (directory, 0o755)] {
            lchown(&path, Some(uid), Some(uid)).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
    }
    top
}

fn as_user<T>(uid: u32, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    Credentials { uid, gid: uid, groups: Vec::new() }.run_as(work)
}

#[test]
fn own_links_lead_where_the_kernel_goes() {
    let top = tempfile::tempdir().unwrap();
    let at = |name: &str| top.path().join(name);
    fs::create_dir_all(at("a/b")).unwrap();
    let open = File::create(at("a/file")).unwrap();
    let (pipe, _writer) = io::pipe().unwrap();
    for (target, name) in
        [("a/b", "deep"), ("deep/../file", "chain"), ("loop", "loop"), ("a/new", "dangling")]
    {
        symlink(target, at(name)).unwrap();
    }
    let names =
        ["a/", "a/.", "a/b/..", "deep/..", "chain", "chain/", "loop", "dangling", "none/file", "a/file/x"];
    let special = ["/".into(), ".".into(), PathBuf::new(), procfs::fd_path(&open), procfs::fd_path(&pipe)];
    for path in names.map(at).into_iter().chain(special) {
        let ours = PathFd::locate(&path).map(|file| file.metadata().ino()).map_err(|error| error.kind());
        assert_eq!(
            ours,
            fs::metadata(&path).map(|file| file.ino()).map_err(|error| error.kind()),
            "{path:?}"
        );
    }
    open_output(&at("dangling"), OFlags::WRONLY, Mode::RUSR).unwrap();
    assert!(at("a/new").exists());
}

#[test]
#[ignore = "needs root"]
fn a_link_is_followed_only_if_it_gives_its_owner_nothing() {
    let cases = [
        (0, 0, "root", "ana/file", true),
        (0, 0, ".", "ana/file", true),
        (0, 0, "ana", "root/file", false),
        (0, ANA, "ana", "root/file", false),
        (0, ANA, "root", "ana/file", false),
        (ANA, ANA, ".", "bob/file", true),
        (ANA, 0, "bob", "ana/file", true),
        (ANA, BOB, "bob", "bob/file", true),
        (ANA, BOB, "bob", "ana/file", false),
        (ANA, BOB, ".", "bob/file", false),
        (ANA, BOB, ".", "ana/file", false),
        (ANA, BOB, ".", "ana/new", false),
        (ANA, BOB, "bob", "ana/file", false),
    ];
    for case @ (caller, owner, directory, target, is_followed) in cases {
        let top = homes();
        let link = top.path().join(directory).join("link");
        let (parent, name) = target.split_once('/').unwrap();
        for (text, path) in [(target, link.clone()), (parent, link.join(name))] {
            symlink(top.path().join(text), &link).unwrap();
            lchown(&link, Some(owner), None).unwrap();
            let located = as_user(caller, || Entry::locate(&path)).map(drop).map_err(|error| error.kind());
            assert_eq!(
                located,
                if is_followed { Ok(()) } else { Err(io::ErrorKind::PermissionDenied) },
                "{case:?}"
            );
            fs::remove_file(&link).unwrap();
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_path_that_changes_after_its_check_has_no_effect() {
    let top = homes();
    let at = |name: &str| top.path().join(name);
    let (existing, new) = (Entry::locate(&at("ana/file")).unwrap(), Entry::locate(&at("ana/new")).unwrap());
    fs::rename(at("ana"), at("moved")).unwrap();
    symlink("root", at("ana")).unwrap();
    existing.into_file().unwrap().reopen(OFlags::WRONLY | OFlags::APPEND).unwrap().write_all(b"!").unwrap();
    fs::create_dir(new.proc_fd_path()).unwrap();
    assert_eq!(
        ["root/file", "moved/file"].map(|name| fs::read_to_string(at(name)).unwrap()),
        ["root", "ana!"]
    );
    assert_eq!(["root/new", "moved/new"].map(|name| at(name).exists()), [false, true]);
}

#[test]
#[ignore = "needs root"]
fn an_output_that_another_user_has_put_into_a_public_directory_is_refused() {
    let top = homes();
    let planted = top.path().join("planted");
    for path in [&planted, &top.path().join("bob/file")] {
        fs::write(path, "").unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o666)).unwrap();
        lchown(path, Some(BOB), None).unwrap();
        for uid in [0, ANA, BOB] {
            let opened = as_user(uid, || open_output(path, OFlags::WRONLY, Mode::RUSR));
            assert_eq!(opened.is_ok(), uid == BOB || *path != planted, "{uid} {path:?}: {opened:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn acting_as_a_user_does_not_lead_to_the_callers_descriptors() {
    let top = homes();
    let open = File::open(top.path().join("root/file")).unwrap();
    assert!(as_user(ANA, || PathFd::locate(&procfs::fd_path(&open))).is_err());
}
