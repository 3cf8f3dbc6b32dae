//! Promises beside file systems that allow none, and for more families than one user ID has inotify instances.

use std::fs;

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use crate::changes::{populated, run};
use crate::fixture::Question::{Open, Stat};
use crate::fixture::{Fixture, on_each_file_system, on_tmpfs};

#[test]
#[ignore = "needs root"]
fn a_mount_below_an_unsupported_file_system_gets_promises() {
    on_each_file_system(|base| {
        let (outer, inner) = (base.join("ramfs"), base.join("ramfs/above/tmpfs"));
        for (kind, path) in [("ramfs", &outer), ("tmpfs", &inner)] {
            fs::create_dir_all(path).unwrap();
            mount(kind, path, kind, MountFlags::RELATIME, c"mode=755").unwrap();
        }
        let mut fixture = populated(&inner, "work");
        let [unwatched, file] =
            [outer.join("missing"), fixture.dir.join("other")].map(|path| path.display().to_string());
        for _ in 0..3 {
            assert_eq!(fixture.cached(Open, &unwatched), None);
            assert_eq!(fixture.wait_until_cached(Stat, &file), fixture.native(Stat, &file));
        }
        run(&fixture, &format!("cd {}; mv above moved", outer.display()));
        assert_eq!(fixture.cached(Stat, &file), None);
    });
}

#[test]
#[ignore = "needs root"]
fn root_can_unmount_a_chroot_once_its_program_has_exited() {
    on_tmpfs(|base| {
        let root = base.join("root");
        fs::create_dir(&root).unwrap();
        mount("tmpfs", &root, "tmpfs", MountFlags::RELATIME, None).unwrap();
        let cat = ["perl", "-e", "chroot '.' or die; syswrite STDOUT, $_ while sysread STDIN, $_, 1"];
        let mut fixture = Fixture::of_command(root.clone(), 0, &cat);
        fixture.wait_until_refused();
        fixture.process.wait().unwrap();
        unmount(&root, UnmountFlags::empty()).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn a_user_gets_promises_for_more_families_than_inotify_instances() {
    on_tmpfs(|base| {
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_user_instances").unwrap();
        let families = limit.trim().parse::<usize>().unwrap().min(128) + 2;
        let start = |_| {
            let mut fixture = Fixture::of_user(base.to_owned(), BUSY_USER);
            fixture.wait_until_cached(Open, "missing");
            fixture
        };
        drop((0..families).map(start).collect::<Vec<_>>());
    });
}

const BUSY_USER: u32 = 64_333;
