//! Locks in `/tmp` that are released while their jobs are suspended.

use cluster_tests::lab::{Lab, User};

use super::reboots::{reboot, reboot_with, shut_down};
use super::temporary::wait_until_aged;
use super::{assert_fails, assert_fails_as, has_file, record_file, run_as, suspend_and_kill};
use crate::workers::observe::{wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn through_reboots() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "locks");
    shell.run("sh -ec 'cd /tmp; mkdir shared; touch shared/log shared/lock before.lock kept.lock'");
    // Otherwise every job may have made this directory.
    wait_until_aged(&shell, "/tmp/shared/lock");
    let [opener, sharer, before, state, kept] = [
        ("opener", "exec 3</tmp/shared/log; PAUSE; ls /tmp/shared"),
        ("sharer", ": </tmp/shared/lock; PAUSE; ls /tmp/shared"),
        ("before", ": </tmp/before.lock; PAUSE; ls /tmp/before.lock || echo released"),
        ("state", "echo old >/tmp/state; PAUSE; cat /tmp/state"),
        ("kept", ": </tmp/kept.lock; PAUSE; ls /tmp/kept.lock"),
    ]
    .map(|(name, script)| suspend(User::Worker, &shell, name, script));

    // The directory comes back for one job, with its lock. The other lock stays released.
    shell.run("rm -r /tmp/shared /tmp/before.lock");
    assert_fails(&shell, &format!("homing resume {opener}"), 6, "/tmp/shared (it was deleted or renamed");
    shut_down(&lab);
    reboot(&mut lab);

    // This change keeps the file's size and time.
    let change = "touch -r /tmp/state time; echo new >/tmp/state; touch -r time /tmp/state";
    run_as(User::Worker, &Shell::on_disk(&lab, "locks"), change);
    for _ in 0..2 {
        shut_down(&lab);
        reboot(&mut lab);
    }

    let shell = Shell::on_disk(&lab, "locks");
    shell.stop();
    assert_fails(&shell, &format!("homing resume {sharer}"), 6, "/tmp/shared (it was deleted or renamed");
    for (id, output) in
        [(sharer, "lock\nlog"), (before, "released"), (state, "new"), (kept, "/tmp/kept.lock")]
    {
        assert_eq!(finish(User::Worker, &shell, &id), output);
    }
}

/// A release that may not have been saved holds each job of that user, because the lock comes back for all of them.
pub(super) fn without_a_final_save() {
    let mut lab = cluster(1, NO_BALANCING);
    for name in ["cut", "crash", "restart", "unwritable", "program", "writer", "cron", "systemd"] {
        let shell = Shell::on_disk(&lab, name);
        let (script, release) =
            (format!(": </tmp/{name}/lock; PAUSE; ls /tmp/{name}"), format!("rm /tmp/{name}/lock"));
        let mode = if name == "writer" { 777 } else { 755 };
        run_as(User::Worker, &shell, &format!("mkdir -m {mode} /tmp/{name}; touch /tmp/{name}/lock"));
        let [other, unsaved] = ["other", "unsaved"].map(|name| suspend(User::Worker, &shell, name, &script));
        let theirs =
            suspend(User::Colleague, &shell, "theirs", "echo 1 >/tmp/theirs; PAUSE; cat /tmp/theirs");
        let obstacle = record_file(&unsaved, "temporary-files.next");
        // The user whose program outlives the agent, as one that init terminates last.
        let last =
            [("program", User::Worker), ("writer", User::Colleague)].into_iter().find(|it| it.0 == name);
        let last = last.map(|(_, user)| {
            let program = shell.start_as(user, &format!("sh -c 'echo $$ >last.pid; cat; {release}'"));
            shell.pid("last");
            program
        });
        match name {
            "cut" => {}
            "crash" => lab.node(1).kill_agent(),
            "restart" => {
                shut_down(&lab);
                lab.node(1).start_agent().unwrap();
            }
            "unwritable" => _ = lab.node(1).run(&["mkdir", &obstacle]).unwrap(),
            "cron" | "systemd" => {
                let cron =
                    "cp /bin/sleep cron; setsid -f ./cron infinity >&- 2>&-; until pgrep -x cron; do :; done";
                run_as(
                    User::Root,
                    &shell,
                    if name == "cron" { cron } else { "mkdir -p /run/systemd/system" },
                );
                shut_down(&lab);
            }
            _ => shut_down(&lab),
        }
        match last {
            Some(program) => _ = succeeded(&program.finish(wait_timeout()).unwrap()),
            None => _ = shell.run(&release),
        }
        if name == "unwritable" {
            shut_down(&lab);
        }
        reboot_with(&mut lab, |lab| _ = lab.node(1).run(&["rm", "-df", &obstacle]).unwrap());

        let shell = Shell::on_disk(&lab, name);
        shell.stop();
        for id in [unsaved, other] {
            let reason = format!("/tmp/{name} (it is as last saved");
            assert_fails(&shell, &format!("homing resume {id}"), 6, &reason);
            assert_eq!(finish(User::Worker, &shell, &id), "lock", "{name}");
        }
        if !["unwritable", "program"].contains(&name) {
            assert_fails_as(User::Colleague, &shell, &format!("homing resume {theirs}"), 6, "as last saved");
        }
        assert_eq!(finish(User::Colleague, &shell, &theirs), "1");
        // The next jobs could take it for one of their own.
        shell.run(&format!("rm -r /tmp/{name}"));
    }
}

/// The shutdown's last command saves what has changed since the agent's exit, although it is stalled for another user. It first
/// terminates a task that could not be suspended.
pub(super) fn after_the_agents_end() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "end");
    let id = suspend(User::Worker, &shell, "job", "echo 0 >/tmp/state; PAUSE; cat /tmp/state");
    let slow = suspend(User::Colleague, &shell, "slow", "echo 1 >/tmp/slow; PAUSE; cat /tmp/slow");
    shell.write("producer", "trap 'echo 2 >>/tmp/state; exit 0' TERM; idle producer 1");
    // The agent leaves a process that has outlived its task.
    shell.submit("--wait --cpus 0 -- sh -c 'bash producer &'");
    shell.pid("producer");
    assert_fails_as(User::Root, &shell, "homing save-temporary-files", 6, "is not shutting down");
    run_as(User::Root, &shell, "homing restore-temporary-files");
    shut_down(&lab);
    assert!(!is_final(&lab, &id));
    shell.run("sh -c 'echo 1 >/tmp/state'");
    let hidden = "unshare -m sh -c 'mount -t tmpfs none /dev/shm; exec homing save-temporary-files'";
    assert_fails_as(User::Root, &shell, hidden, 1, "has been unmounted or replaced");

    // The other user's update waits for a writer of this FIFO, and is then damaged.
    let fifo = record_file(&slow, "temporary-files");
    lab.node(1).run(&["mkfifo", &fifo]).unwrap();
    let saving = shell.start_as(User::Root, "homing save-temporary-files");
    wait_until(&lab, "the final save", || is_final(&lab, &id));
    lab.node(1).run(&["sh", "-c", "echo damaged >$0; rm $0", &fifo]).unwrap();
    assert_eq!(saving.finish(wait_timeout()).unwrap().code, 1);
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "end");
    shell.stop();
    assert_eq!(finish(User::Worker, &shell, &id), "1\n2");
    assert_fails_as(User::Colleague, &shell, &format!("homing resume {slow}"), 6, "as last saved");
    assert_eq!(finish(User::Colleague, &shell, &slow), "1");
}

/// A file of a job is renamed during its suspension. The new name does not come back, so only that job is held.
pub(super) fn renamed() {
    let mut lab = cluster(1, NO_BALANCING);
    // The owner and mode of the shared directory, its path, and the entry that the reason names.
    for (index, (owner, mode, shared, named)) in [
        (User::Root, 1777, "site", "site/old"),
        (User::Root, 1777, "site/lab/all", "site/lab/all/old"),
        (User::Root, 1777, "site/mount", "site/mount/old"),
        (User::Colleague, 1777, "theirs", "theirs/old"),
        (User::Colleague, 1733, "box", "box/*"),
    ]
    .into_iter()
    .enumerate()
    {
        let (name, results) = (format!("renamed-{index}"), format!("shm/{shared}/old/results"));
        let shell = Shell::on_disk(&lab, &name);
        run_as(owner, &shell, &format!("mkdir -p -m {mode} /dev/shm/{shared}"));
        shell.run(&format!("mkdir -p /dev/{results}"));
        wait_until_aged(&shell, &format!("/dev/{results}"));
        let other = suspend(User::Worker, &shell, "other", "echo 1 >/tmp/other; PAUSE; cat /tmp/other");
        let script = format!("echo 2 >/tmp/part; PAUSE; cd /; cat d?v/{results}/whole || echo none");
        let id = suspend(User::Worker, &shell, "job", &script);
        // With the user's files in it at the suspension, a mount would hold both jobs.
        if shared.ends_with("mount") {
            lab.node(1).run(&["mount", "-t", "tmpfs", "none", &format!("/dev/shm/{shared}")]).unwrap();
            shell.run(&format!("mkdir -p /dev/{results}"));
        }
        shell.run(&format!("mv /tmp/part /dev/{results}/whole"));
        shut_down(&lab);
        reboot(&mut lab);
        let shell = Shell::on_disk(&lab, &name);
        shell.stop();
        assert_eq!(finish(User::Worker, &shell, &other), "1");
        let why = if named.ends_with('*') {
            "could not be searched"
        } else {
            "is gone, and was created or changed"
        };
        let reason = format!("/dev/shm/{named} (it {why}");
        assert_fails(&shell, &format!("homing resume {id}"), 6, &reason);
        assert_eq!(finish(User::Worker, &shell, &id), "none");
    }
}

/// Jobs have files in directories that are not their user's, and that a script creates at each boot.
pub(super) fn in_a_recreated_directory() {
    let mut lab = cluster(1, NO_BALANCING);
    let script = "cd /tmp; mkdir -pm 1777 site/all site/mount; mkdir -m 1733 box; mkdir -m 711 user; mkdir -m 1777 user/7; mount -t tmpfs none site/mount";
    let create = |lab: &Lab| _ = lab.node(1).run(&["sh", "-ec", script]).unwrap();
    create(&lab);
    let shell = Shell::on_disk(&lab, "recreated");
    wait_until_aged(&shell, "/tmp/site");
    let jobs = ["site/all", "box", "user/7", "site/mount"].map(|name| {
        // No absolute path shows that the job needs the directory.
        let script = format!("(cd /tmp; echo 1 >{name}/part); PAUSE; cd /tmp; cat {name}/part");
        (name, suspend(User::Worker, &shell, &name.replace('/', "-"), &script))
    });
    shut_down(&lab);
    reboot_with(&mut lab, create);
    let shell = Shell::on_disk(&lab, "recreated");
    shell.stop();
    for (name, id) in jobs {
        let why = if name == "site/mount" {
            "/part (it is gone, and was on a file system"
        } else {
            " (it was another user's directory"
        };
        assert_fails(
            &shell,
            &format!("homing resume {id}"),
            6,
            &format!("/tmp/{}{why}", name.trim_end_matches("/7")),
        );
        shell.run(&format!("sh -c 'echo 1 >/tmp/{name}/part'"));
        assert_eq!(finish(User::Worker, &shell, &id), "1");
    }
}

/// FUSE mounts whose server never answers delay no save or resumption, even on a saved directory or a name of the journal.
/// Those of the suspension and a later one each hold their job once.
pub(super) fn beside_a_stalled_mount() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "stalled");
    shell.write("mount", STALLED_MOUNT);
    let script =
        |name| format!("mkdir /tmp/{name}; echo old >/tmp/{name}.state; PAUSE; cat /tmp/{name}.state");
    let early = suspend(User::Worker, &shell, "early", &script("early"));
    run_as(User::Root, &shell, &format!("bash -e mount /tmp/remote user_id={}", User::Worker.id()));
    let late = suspend(User::Worker, &shell, "late", &script("late"));
    let linked =
        suspend(User::Worker, &shell, "linked", "mkdir -p /tmp/own/sub; : >/tmp/own/sub/part; PAUSE; :");
    shell.run("sh -c 'rm -r /tmp/own/sub; ln -s /tmp/remote /tmp/own/sub'");
    run_as(
        User::Worker,
        &shell,
        &format!("homing resume {linked}; homing cancel {linked}; homing wait {linked} || :"),
    );
    let journal = format!("/dev/shm/.homing-restored-{}-7", User::Worker.id());
    for path in ["/tmp/late", &journal] {
        run_as(User::Root, &shell, &format!("bash -e mount {path} user_id=0,allow_other"));
    }
    assert_fails(&shell, &format!("homing resume {late}"), 6, "/tmp/late (a mount on or in it");
    run_as(User::Worker, &shell, &format!("homing resume {late}; homing suspend {late}"));
    shell.run("sh -c 'echo new | tee /tmp/early.state /tmp/late.state'");
    shut_down(&lab);
    assert!(is_final(&lab, &early) && is_final(&lab, &late));
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "stalled");
    shell.stop();
    for (id, named) in [(early, "/tmp/*"), (late, "/tmp/remote")] {
        // Several obstacles are listed in a file.
        let script = format!(
            "homing resume {id} 2>reason || cat reason $(grep -o '/tmp/.homing-restored-lacks-[[:alnum:]]*' reason)"
        );
        shell.write("reasons", &script);
        let reasons = shell.run("sh reasons");
        assert!(reasons.contains(&format!("{named} (it could not be searched")), "{reasons}");
        assert_eq!(finish(User::Worker, &shell, &id), "new");
    }
}

/// A mount hides a job's file at boot, and is then removed. Another hides a working directory.
pub(super) fn behind_a_mount() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "hidden");
    let id = suspend(
        User::Worker,
        &shell,
        "job",
        "mkdir -p /tmp/w/sub; echo 1 | tee /tmp/w/sub/s >/tmp/log; PAUSE; cat /tmp/w/sub/s /tmp/log",
    );
    let script =
        "mkdir -p /tmp/two/a /tmp/two/cwd; cd /tmp/two/cwd; echo 2 >s; (cd $OLDPWD; PAUSE); cat s ../seen";
    let inside = suspend(User::Worker, &shell, "inside", script);
    // This shutdown must keep the hidden file, and save the new one beside it.
    shell.run("sh -c 'echo 4 >/tmp/two/seen'");
    lab.node(1).run(&["bash", "-ec", STALLED_MOUNT, "", "/tmp/two/cwd", "user_id=0,allow_other"]).unwrap();
    shut_down(&lab);
    reboot_with(&mut lab, |lab| {
        for path in ["/tmp/w/sub", "/tmp/two/a", "/tmp/two/cwd"] {
            lab.node(1).run(&["bash", "-ec", STALLED_MOUNT, "", path, "user_id=0,allow_other"]).unwrap();
        }
        lab.node(1).run(&["chown", &User::Worker.id().to_string(), "/tmp/w", "/tmp/two"]).unwrap();
    });
    let shell = Shell::on_disk(&lab, "hidden");
    shell.stop();
    // The job's other entry is back already.
    shell.run("sh -c 'echo 3 >>/tmp/log'");
    assert_fails(&shell, &format!("homing resume {id}"), 6, "/tmp/w (a mount on or in it");
    for _ in 0..2 {
        assert_fails(&shell, &format!("homing resume {inside}"), 6, "unmount that");
    }
    run_as(
        User::Root,
        &shell,
        "cd /tmp; umount -icl $PWD/w/sub $PWD/two/a $PWD/two/cwd; rmdir w/sub two/a two/cwd",
    );
    shut_down(&lab);
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "hidden");
    assert_fails(&shell, &format!("homing resume {id}"), 6, "/tmp/w (it is as last saved");
    assert_fails(&shell, &format!("homing resume {inside}"), 6, "it may need");
    assert_eq!([id, inside].map(|id| finish(User::Worker, &shell, &id)), ["1\n1\n3", "2\n4"]);
}

/// A name that one user has released, and another has taken, goes to the latter after a power cut.
pub(super) fn taken_by_another_user() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "taken");
    suspend(User::Worker, &shell, "first", "echo 1 >/tmp/lock; PAUSE; :");
    shell.run("rm /tmp/lock");
    let id = suspend(User::Colleague, &shell, "second", "echo 2 >/tmp/lock; PAUSE; cat /tmp/lock");
    // Without an order between the users, this would make the lock come too late.
    suspend(User::Colleague, &shell, "third", "PAUSE; :");
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "taken");
    shell.stop();
    assert_fails_as(User::Colleague, &shell, &format!("homing resume {id}"), 6, "as last saved");
    assert_eq!(finish(User::Colleague, &shell, &id), "2");
}

/// Root's services hold none of root's jobs, but a process that one of root's tasks has left does.
pub(super) fn of_root() {
    let mut lab = cluster(1, NO_BALANCING);
    for has_task in [false, true] {
        let name = format!("root-{has_task}");
        let shell = Shell::on_disk(&lab, &name);
        let id = suspend(User::Root, &shell, "job", "echo 1 >/tmp/roots; PAUSE; cat /tmp/roots");
        if has_task {
            shell.write("unsaved", "idle unsaved 1 &");
            run_as(User::Root, &shell, "homing submit --wait --cpus 0 -- bash unsaved");
            shell.pid("unsaved");
        }
        shut_down(&lab);
        reboot(&mut lab);
        let shell = Shell::on_disk(&lab, &name);
        shell.stop();
        if has_task {
            assert_fails_as(User::Root, &shell, &format!("homing resume {id}"), 6, "as last saved");
        }
        assert_eq!(finish(User::Root, &shell, &id), "1");
    }
}

/// A lock is released after a shutdown has suspended its job, while the agent waits for another one. A program takes
/// all of the user's connections.
pub(super) fn during_a_shutdown() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "shutdown");
    shell.write("job", ": >/tmp/lock; idle job 1; ls /tmp/lock || echo released");
    let id = shell.submit("--cpus 0 -- bash job");
    shell.submit("--cpus 0 -- sh -c 'echo $PPID >parent.pid; exec idle slow 1'");
    let [_, _, parent] = ["job", "slow", "parent"].map(|name| shell.pid(name).to_string());
    shell.write("connect.py", HOLD_CONNECTIONS);
    let connections = shell.start_as(User::Worker, "python3 connect.py");
    shell.pid("connections");
    lab.node(1).run(&["kill", "-STOP", &parent]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| shut_down(&lab));
        wait_until(&lab, "the suspension", || has_file(&lab, &id, "suspended"));
        shell.run("rm /tmp/lock");
        succeeded(&connections.finish(wait_timeout()).unwrap());
        lab.node(1).run(&["kill", "-CONT", &parent]).unwrap();
    });
    reboot(&mut lab);
    let shell = Shell::on_disk(&lab, "shutdown");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "released".into()));
}

/// Submits a script, and suspends it at the word `PAUSE`.
fn suspend(user: User, shell: &Shell<'_>, name: &str, script: &str) -> String {
    shell.write(name, &script.replace("PAUSE", &format!("idle {name} 1")));
    let id = run_as(user, shell, &format!("homing submit --cpus 0 -- bash {name}"));
    shell.pid(name);
    suspend_and_kill(user, shell, &id);
    id
}

/// Resumes a job that must succeed, and returns its output.
#[track_caller]
fn finish(user: User, shell: &Shell<'_>, id: &str) -> String {
    run_as(user, shell, &format!("homing resume {id} >&2; homing wait {id} >&2; homing logs {id}"))
}

fn is_final(lab: &Lab, id: &str) -> bool {
    !lab.node(1).run(&["find", &record_file(id, "checkpoint"), "-perm", "-100"]).unwrap().text().is_empty()
}

/// Mounts FUSE at `$1`, with the options `$2` and a server that never answers.
const STALLED_MOUNT: &str = "cd /dev; mknod fuse c 10 229; exec 3<>fuse; rm fuse; mkdir -p $1; \
    mount -ict fuse -o fd=3,rootmode=40000,group_id=0,$2 stalled $1; setsid -f sleep infinity >&- 2>&-";

/// Keeps 16 connections to the agent until its input ends. No command keeps one for long, so it borrows the greeting of one.
const HOLD_CONNECTIONS: &str = r#"
import contextlib, os, socket, subprocess, sys
server = socket.socket(socket.AF_UNIX)
server.bind("greeting.sock")
server.listen()
command = subprocess.Popen(["homing", "--socket", "greeting.sock", "nodes"])
greeting = server.accept()[0].recv(4096)
command.kill()
command.wait()
held = []
while len(held) < 16:
    with contextlib.suppress(ConnectionError):
        agent = socket.socket(socket.AF_UNIX)
        agent.connect("/run/homing/agent.sock")
        agent.sendall(greeting)
        if agent.recv(4096):
            held.append(agent)
with open("connections.pid", "w") as file:
    print(os.getpid(), file=file)
sys.stdin.read()
"#;
