//! The file cache on other file systems than the tmpfs of a node.

use cluster_tests::lab::{Backend, Lab, User};
use cluster_tests::support::{call_counts, cluster, migrate, repetitions, restart_agents, wait_for};

use super::file_cache::{finish, race_with_announcements, start_script};

pub(crate) fn an_announced_change_is_never_missed(backend: Backend, kind: &str) {
    let lab = cluster_with_disk(backend, kind);
    race_with_announcements(&lab, User::Worker, &ON_DISK, None, repetitions(300, 100_000));
}

pub(crate) fn subvolumes_are_distinguished(backend: Backend) {
    let lab = cluster_with_disk(backend, "btrfs");
    shell(
        &lab,
        "cd /tmp/disk; for name in a b; do btrfs subvolume create $name; echo $name >$name/file; done",
    );
    let running = start_script(&lab, &ON_DISK, READ_BOTH_SUBVOLUMES, &[]);
    migrate(&lab, running.pid(), "n2");
    wait_for("answers from the cache", || {
        assert_eq!(running.stderr_so_far(), "");
        call_counts(&lab, running.pid()).0 > 1000
    });
    finish(&lab, running);
}

pub(crate) fn an_io_error_ends_the_promises(backend: Backend) {
    let lab = cluster_with_disk(backend, "xfs");
    // Check mode would report the answers that precede the program's first EIO.
    restart_agents(&lab, 1..=2, &[], &[("HOMING_FILE_CACHE", "on")]);
    shell(&lab, "echo content >/tmp/disk/file");
    let running = start_script(&lab, &[], READ_UNTIL_SHUTDOWN, &[]);
    migrate(&lab, running.pid(), "n2");
    wait_for("answers from the cache", || call_counts(&lab, running.pid()).0 > 1000);
    shell(&lab, "xfs_io -xc shutdown /tmp/disk");
    finish(&lab, running);
}

fn cluster_with_disk(backend: Backend, kind: &str) -> Lab {
    let lab = cluster(backend, 2);
    mount_disk(&lab, kind);
    lab
}

/// Mounts a new file system of this kind on the first node's `/tmp/disk`. Its loop device goes with the node's mounts.
pub(crate) fn mount_disk(lab: &Lab, kind: &str) {
    shell(
        lab,
        &format!(
            "mknod /dev/loop-control c 10 237; for n in $(seq 0 127); do mknod /dev/loop$n b 7 $n; done
            truncate -s 400M /tmp/image; mkfs.{kind} -q /tmp/image
            mkdir /tmp/disk; mount -o loop,noatime /tmp/image /tmp/disk; chmod 777 /tmp/disk"
        ),
    );
}

fn shell(lab: &Lab, script: &str) {
    let finished = lab.node(1).run(&["sh", "-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")]).unwrap();
    assert_eq!(finished.code, 0, "{script}: {}", String::from_utf8_lossy(&finished.stderr));
}

const ON_DISK: [&str; 2] = ["env", "TMPDIR=/tmp/disk"];

/// The roots of all subvolumes have the same inode number.
const READ_BOTH_SUBVOLUMES: &str = r#"
import os, select
roots = {name: os.open(f"/tmp/disk/{name}", os.O_RDONLY) for name in "ab"}
assert len({os.fstat(root).st_ino for root in roots.values()}) == 1
print("ready", flush=True)
while not select.select([0], [], [], 0)[0]:
    for name, root in [*roots.items()] * 20:
        file = os.open("file", os.O_RDONLY, dir_fd=root)
        assert os.read(file, 9) == f"{name}\n".encode()
        os.close(file)
"#;

/// A write to the file system is never answered at the guest, so it tells the program of the shutdown.
const READ_UNTIL_SHUTDOWN: &str = r#"
import errno, os, select
def fails(call):
    try: call()
    except OSError as error: return error.errno == errno.EIO
read = lambda: os.close(os.open("/tmp/disk/file", os.O_RDONLY))
print("ready", flush=True)
while not select.select([0], [], [], 0)[0]:
    for _ in range(20): fails(read)
assert fails(lambda: os.mkdir("/tmp/disk/new"))
assert all(fails(read) for _ in range(50))
"#;
