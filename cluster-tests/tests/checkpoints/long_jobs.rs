//! Long jobs through upgrades, name services, late mounts, shutdowns, lost guests and power cuts.
//! `machines::patch_day` has all of it in one story, with the real services.

use cluster_tests::lab::{Lab, RunningProgram, User, kill};
use cluster_tests::support::by_tier;
use serde_json::Value;

use super::commands::stop;
use super::jobs::{wait_for_event, wait_for_note, wait_for_state};
use super::reboots::{cut_power, cut_power_with, reboot_with, shut_down};
use super::{assert_fails, attempt, parent_of, run_as};
use crate::workers::observe::{job, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

/// The C library, a program and a script are replaced during a reboot.
pub(super) fn through_an_upgrade() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "upgrade");
    shell.run("cp /bin/dash .");
    // The shell reads the last line only after the reboot.
    shell.write("script", &format!("idle $1 1\n{}\necho old script\n", "#".repeat(20_000)));
    let ids = ["never", "always"]
        .map(|name| shell.submit(&format!("--cpus 0 --restart {name} -- ./dash script {name}")));
    let program = shell.start("./dash script program </dev/null >output 2>&1");
    let _ = ["never", "always", "program"].map(|name| shell.pid(name));
    let with_code = attempt(&shell, &format!("homing checkpoint --with-code {} with-code", program.pid()));
    stop(&shell, program, "without-code");
    shut_down(&lab);
    let count_copies = |lab: &Lab| lab.node(1).run(&["sh", "-c", COPIES_OF_LIBC]).unwrap().text();
    let copies = count_copies(&lab);
    reboot_with(&mut lab, |lab| drop(lab.node(1).run(&["sh", "-ec", UPGRADE]).unwrap()));

    let shell = Shell::on_disk(&lab, "upgrade");
    shell.stop();
    for id in &ids {
        assert_eq!((result(&shell, id), &job(&lab, id)["attempt"]), ("old script".into(), &0.into()));
    }
    assert_eq!((copies.as_str(), with_code.code), ("1", 0));
    wait_until(&lab, "the copies to be removed", || count_copies(&lab) == "0");
    assert_fails(&shell, "homing restore without-code", 125, "has changed");
    shell.run("homing restore with-code");
    assert_eq!(shell.read("output"), "old script\n");
}

/// The directory of two saved jobs and a waiting one appears after the agent has started.
pub(super) fn with_a_late_mount() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "late");
    let submit =
        |flags: &str, name| shell.submit(&format!("{flags} -- sh -c 'idle {name} 1; echo $HOMING_ATTEMPT'"));
    let saved = [submit("--cpus 0", "plain"), submit("--cpus 0 --restart always", "restartable")];
    let _ = ["plain", "restartable"].map(|name| shell.pid(name));
    let waiting = submit("--cpus 0 --hold", "waiting");
    shut_down(&lab);
    let rename = |lab: &Lab, from, to| drop(lab.node(1).run(&["mv", from, to]).unwrap());
    reboot_with(&mut lab, |lab| rename(lab, "/var/lib/late", "/var/lib/unmounted"));
    Shell::new(&lab, "elsewhere").run(&format!("homing resume {waiting}"));

    let ids = || saved.iter().chain([&waiting]);
    ids().for_each(|id| wait_for_note(&lab, id, "/var/lib/late"));
    rename(&lab, "/var/lib/unmounted", "/var/lib/late");
    let shell = Shell::on_disk(&lab, "late");
    shell.stop();
    ids().for_each(|id| assert_eq!(result(&shell, id), "0"));
}

/// A job has the cache and the connections of daemons that a reboot restarts.
pub(super) fn with_name_services() {
    let mut lab = cluster(1, NO_BALANCING);
    let (shell, daemon) = (Shell::on_disk(&lab, "names"), start_name_services(&lab));
    shell.write("client.py", NAME_SERVICES);
    let id = shell.submit("-- python3 client.py");
    shell.pid("client");
    let said = outlook(&shell, &id);
    shut_down(&lab);
    drop(daemon);
    let mut daemon = None;
    reboot_with(&mut lab, |lab| daemon = Some(start_name_services(lab)));

    let shell = Shell::on_disk(&lab, "names");
    shell.stop();
    assert_eq!(result(&shell, &id), "cache unusable and connection closed");
    daemon.unwrap().wait_for_output(wait_timeout(), |output| output.ends_with(b"logged\n")).unwrap();
    assert_eq!(said["reboot"]["survives"], true, "{said}");
}

/// Users learn beforehand that a reboot would end a job. The shutdown terminates it, and reports that.
pub(super) fn that_cannot_be_saved() {
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "unsavable");
    shell.write("network.py", UNSAVABLE);
    let id = shell.submit("-- python3 network.py");
    shell.pid("network");
    let plans = [User::Worker, User::Colleague]
        .map(|user| shell.start_as(user, "homing drain n1 --dry-run").finish(wait_timeout()).unwrap().text());
    let said = outlook(&shell, &id);
    shut_down(&lab);
    assert_eq!(shell.read("terminated"), "by 15");
    wait_until(&lab, "the other node to know", || {
        lab.node(2).homing(&["jobs", "--all"]).unwrap().text().contains(" lost ")
    });

    let verdict = format!("job {id} of worker, after a reboot: it would be lost");
    assert!(
        plans[0].contains(&verdict) && plans[0].ends_with("neither a Unix nor a TCP socket"),
        "{plans:?}"
    );
    assert!(plans[1].ends_with(&verdict), "{plans:?}");
    assert_eq!(
        ["lost_guest", "reboot", "power_cut"].map(|event| &said[event]["survives"]),
        [true, false, false]
    );
}

/// Returns the output of a job, which must succeed without being held.
#[track_caller]
fn result(shell: &Shell<'_>, id: &str) -> String {
    wait_until(shell.lab, "the job's end", || {
        let row = job(shell.lab, id);
        assert!(!row["note"].to_string().contains("held"), "{row}");
        !row["code"].is_null()
    });
    assert_eq!(shell.wait(id), 0);
    shell.run(&format!("homing logs {id}"))
}

fn start_name_services(lab: &Lab) -> RunningProgram {
    let shell = Shell::on_disk(lab, "services");
    shell.write("services.py", NAME_SERVICES);
    let daemon = shell.start_as(User::Root, "python3 services.py daemon");
    daemon.wait_for_output(wait_timeout(), |output| output == b"ready\n").unwrap();
    daemon
}

/// A job goes back to its checkpoint after the loss of its guest and after a power cut.
pub(super) fn with_periodic_checkpoints() {
    let mut lab = cluster(2, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "periodic");
    shell.write("steps.py", STEPS);
    let submit = |flags: &str, name: &str| {
        shell.submit(&format!("--cpus 0 --checkpoint-every 3s {flags} -- python3 steps.py {name} files"))
    };
    let (stored, redirected) = (submit("", "stored"), submit("--stdout out", "redirected"));
    shell.write("network.py", UNSAVABLE);
    assert_fails(&shell, "homing submit --checkpoint-every 1h --restart never true", 2, "--restart always");
    let unsavable = shell.submit("--cpus 0 --checkpoint-every 1s -- python3 network.py");
    wait_for_event(
        &shell,
        &format!("job {unsavable} could not get its periodic checkpoint, and keeps running: "),
    );
    assert_eq!(outlook(&shell, &unsavable)["power_cut"]["survives"], false);
    shell.run(&format!("homing cancel {unsavable}"));

    let work_past_a_checkpoint = |shell: &Shell<'_>| {
        for id in [&stored, &redirected] {
            wait_until(shell.lab, "a checkpoint", || outlook(shell, id)["power_cut"]["survives"] == true);
        }
        let length = shell.read("out").len();
        wait_until(shell.lab, "more output", || shell.read("out").len() > length + 4);
    };
    work_past_a_checkpoint(&shell);
    // The next checkpoint brings the job home, perhaps before its guest is lost.
    wait_until(&lab, "a loss", || {
        attempt(&shell, &format!("homing move -j {stored} n2"));
        lab.node(2).guest_wardens().into_iter().for_each(kill);
        shell
            .run("homing events")
            .contains(&format!("job {stored} was lost, and goes back to its checkpoint"))
    });
    for _ in 0..by_tier(1, 3, 20) {
        work_past_a_checkpoint(&Shell::on_disk(&lab, "periodic"));
        cut_power(&mut lab);
        let shell = Shell::on_disk(&lab, "periodic");
        for id in [&stored, &redirected] {
            wait_for_event(&shell, &format!("job {id} continues"));
        }
    }
    let shell = Shell::on_disk(&lab, "periodic");
    shell.stop();
    assert_eq!([&stored, &redirected].map(|id| shell.wait(id)), [0, 0]);
    assert_each_step_once(&shell.run(&format!("homing logs {stored}")));
    assert_each_step_once(&shell.read("out"));
    // Neither has started again.
    assert_eq!(["stored.pid", "redirected.pid"].map(|name| shell.read(name).lines().count()), [1, 1]);
}

/// After the checkpoint, the jobs and other programs change their files in ways that a rollback must not get wrong.
pub(super) fn with_changed_outputs() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "outputs");
    shell.write("outputs.py", include_str!("../../programs/checkpoints/outputs.py"));
    shell.run("mkdir -m 777 mount");
    run_as(
        User::Colleague,
        &shell,
        "umask 0; echo first >foreign; echo first >common; truncate -s 65M large",
    );
    let cases = ["journal", "foreign", "common", "link", "rotated", "mount/late", "rewritten", "large"];
    let ids = cases
        .map(|case| shell.submit(&format!("--cpus 0 --checkpoint-every 1h -- python3 outputs.py {case}")));
    for id in &ids {
        wait_until(&lab, "a checkpoint", || outlook(&shell, id)["power_cut"]["survives"] == true);
    }
    shell.write("go", "");
    wait_until(&lab, "the later work", || shell.read("done").lines().count() == cases.len());
    run_as(User::Colleague, &shell, "echo second >>foreign; echo second >>common");
    shell.run("rm go");
    cut_power_with(&mut lab, |lab| {
        let script = "cd /var/lib/outputs; mv mount unmounted; mkdir -m 1777 mount
            echo rerun >rewritten; touch -d '+1 minute' rewritten; touch again";
        lab.node(1).run(&["sh", "-ec", script]).unwrap();
    });
    let shell = Shell::on_disk(&lab, "outputs");
    let [journal, foreign, _, _, rotated, late, rewritten, large] = &ids;
    wait_for_note(&lab, late, "mount/late");
    lab.node(1).run(&["mv", "-T", "/var/lib/outputs/unmounted", "/var/lib/outputs/mount"]).unwrap();
    for (id, reason) in [
        (journal, "is a database"),
        (foreign, "another user"),
        (large, "another user"),
        (rotated, "rotated"),
        (rewritten, "since the job was lost"),
    ] {
        wait_for_note(&lab, id, reason);
        assert_fails(&shell, &format!("homing resume {id}"), 6, reason);
    }
    assert_eq!(["foreign", "rewritten"].map(|name| shell.read(name)), ["first\nsecond\n", "rerun\n"]);
    let writer =
        shell.start_as(User::Colleague, "sh -c 'exec 3>>foreign; echo $$ >writer.pid; exec sleep 1000'");
    shell.pid("writer");
    assert_fails(&shell, &format!("homing resume {foreign}"), 6, "another program has it open for writing");
    assert_eq!(shell.read("foreign"), "first\nsecond\n");
    drop(writer);
    // The lab gives a file another inode at each boot, which holds the database's job again.
    for id in [journal, foreign, large, rotated, rewritten] {
        wait_until(&lab, "the consent", || attempt(&shell, &format!("homing resume {id}")).code == 0);
    }
    shell.write("go", "");
    assert_eq!(ids.each_ref().map(|id| shell.wait(id)), [0; 8], "{}", shell.run("homing events"));
    assert_eq!(shell.run(&format!("homing logs {journal}")), "[(0, 2000)]");
    assert_eq!(shell.run("sh -c 'cat foreign.cut-* rewritten.cut-*'"), "first\nsecond\nrerun");
    assert_eq!(shell.run("sh -c 'tail -c +68157441 large; cat large.cut-*'"), "early\nend\nlater");
    let query =
        "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('select sum(version) from rows'))";
    assert_eq!(shell.run(&format!("python3 -c \"{query}\" journal.cut-*[0-9]")), "(2000,)");
    let contents = ["common", "target", "rotated", "mount/late"].map(|name| shell.read(name));
    assert_eq!(contents, ["first\nsecond\nend\n", "precious", "new\nend\n", "early\nend\n"]);
    wait_for_event(&shell, "their later content is in files that end with .cut-");
}

/// The directory behind a FUSE mount stands for the server, so the node cannot see who writes there.
pub(super) fn on_a_file_server() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "server");
    shell.write("outputs.py", include_str!("../../programs/checkpoints/outputs.py"));
    shell.write("prepare", PREPARE_SERVER);
    shell.run("sh -e prepare");
    run_as(User::Root, &shell, "mknod /dev/fuse c 10 229; bindfs --write-rate=100k exported mount");
    let ids @ [late, slow, database, patched] = &["mount/late", "mount/slow", "mount/database", "patched"]
        .map(|case| shell.submit(&format!("--cpus 0 --checkpoint-every 1h -- python3 outputs.py {case}")));
    for id in ids {
        wait_until(&lab, "a checkpoint", || outlook(&shell, id)["power_cut"]["survives"] == true);
    }
    shell.write("go", "");
    wait_until(&lab, "the later work", || shell.read("done").lines().count() == ids.len());
    shell.run("sh -ec 'rm go; touch again'");
    let writer = shell.start("sh -c 'exec 3>>exported/late; idle writer 1; echo other >&3'");
    shell.pid("writer");
    for id in ids {
        lab.node(1).run(&["sh", "-c", &format!("kill -9 {}", parent_of(&lab, id))]).unwrap();
    }
    let when_exists = |pattern: &str, then: &str| {
        shell.run(&format!("sh -ec 'until test -e exported/{pattern}; do sleep 0.02; done; {then}'"))
    };

    when_exists("slow.cut-*.new", "mv mount/slow mount/slow.1; echo rerun >mount/slow");
    wait_for_note(&lab, slow, "another program has just changed it");
    assert_eq!(shell.run("sh -c 'cat exported/slow; tail -c 6 exported/slow.1'"), "rerun\nlater");
    wait_for_note(&lab, patched, "it has changed before its end");

    wait_for_note(&lab, database, "is a database");
    let inode = shell.run("stat -c %i exported/database");
    assert_fails(&shell, &format!("homing resume {database}"), 6, "is a database");
    let _resume = shell.start(&format!("homing resume {database}"));
    when_exists("database.cut-*[0-9]", &format!("homing cancel {database}"));
    shell.wait(database);
    let versions = "import sqlite3, sys\nfor name in sys.argv[1:]:
        print(*sqlite3.connect(name).execute('select sum(version), count(*) from rows'))";
    let versions = shell.run(&format!("python3 -c \"{versions}\" exported/database exported/database.cut-*"));
    assert_eq!((&*versions, shell.run("stat -c %i exported/database")), ("(0, 300)\n(1, 300)", inode));

    wait_for_event(&shell, &format!("job {late} continues"));
    shell.stop();
    assert_eq!(writer.finish(wait_timeout()).unwrap().code, 0);
    shell.write("go", "");
    assert_eq!(shell.wait(late), 0);
    assert_eq!(shell.run("sh -c 'cat exported/late exported/late.cut-*'"), "early\nend\nearly\nlater\nother");
}

/// Jobs that print all the time, with and without `srun`, lose their guest.
pub(super) fn that_print() {
    let lab = cluster(2, NO_BALANCING);
    let (shell, count) = (Shell::new(&lab, "printing"), by_tier(4, 20, 20));
    shell.write("steps.py", STEPS);
    for (kind, prefix) in [("plain", ""), ("step", "homing slurm srun")] {
        shell.write(kind, &format!("#!/bin/sh\n{prefix} python3 steps.py $HOMING_JOB\n"));
    }
    for submit in ["submit --cpus 0 -- sh plain", "submit --cpus 0 --sbatch step"] {
        let ids: Vec<String> = (0..count).map(|_| shell.run(&format!("homing {submit}"))).collect();
        let follower = shell.start(&format!("homing logs --follow {}", ids[0]));
        let pids: Vec<u32> = ids.iter().map(|id| shell.pid(id)).collect();
        pids.iter().for_each(|pid| shell.migrate(*pid, "n2"));
        let printed = || shell.run(&format!("homing logs {}", ids[count - 1])).lines().count();
        let at_departure = printed();
        // Points come less often once the first have not lasted.
        wait_until(&lab, "output from the guest", || printed() > at_departure + 20);
        let said = shell.run(&format!("homing why {}", pids[0]));
        let recoveries = || shell.run("homing events").matches("for recovery from the loss of n2").count();
        let earlier = recoveries();
        lab.node(2).guest_wardens().into_iter().for_each(kill);
        wait_until(&lab, "the outcomes", || shell.run("homing ps").matches(" n2 ").count() == 0);
        shell.stop();
        let survivors: Vec<&String> = ids.iter().filter(|id| shell.wait(id) == 0).collect();
        println!("{submit}: {} of {count} survived", survivors.len());
        assert!(survivors.len() >= count * 9 / 10, "{}", shell.run("homing events"));
        wait_until(&lab, "an event for each", || recoveries() == earlier + survivors.len());
        assert!(said.contains(&format!("job {} after a lost guest: it would continue", ids[0])), "{said}");
        survivors.iter().for_each(|id| assert_each_step_once(&shell.run(&format!("homing logs {id}"))));
        let followed = follower.finish(wait_timeout()).unwrap().text();
        assert_eq!(followed, shell.run(&format!("homing logs {}", ids[0])));
        ids.iter()
            .for_each(|id| wait_for_state(&lab, id, if survivors.contains(&id) { "done" } else { "lost" }));
        shell.run("rm stop");
    }
    let events = shell.run("homing events");
    assert!(!events.contains("so it exits with status 75"), "{events}");
}

#[track_caller]
fn assert_each_step_once(output: &str) {
    let count = output.lines().count() - 1;
    let expected = (1..=count).map(|step| step.to_string()).chain([format!("end {count}")]);
    assert!(count > 0 && output.lines().eq(expected), "{output}");
}

pub(super) fn outlook(shell: &Shell<'_>, id: &str) -> Value {
    serde_json::from_str::<Value>(&shell.run(&format!("homing show {id} --json"))).unwrap()["outlook"].take()
}

const STEPS: &str = include_str!("../../programs/checkpoints/steps.py");
const NAME_SERVICES: &str = include_str!("../../programs/checkpoints/name_services.py");

const UNSAVABLE: &str = "import os, signal, socket
udp = socket.socket(type=socket.SOCK_DGRAM)
signal.pthread_sigmask(signal.SIG_BLOCK, [15])
print(os.getpid(), file=open('network.pid', 'w'))
print('by', signal.sigwait([15]).value, end='', file=open('terminated', 'w'))";

/// At the rate of the mount, copying one of the exported files takes about two seconds.
const PREPARE_SERVER: &str =
    "mkdir exported mount; yes | head -c 200000 >exported/slow; truncate -s 65M patched
    python3 -c \"import sqlite3; database = sqlite3.connect('exported/database')
database.execute('create table rows (version, padding)')
database.executemany('insert into rows values (0, ?)', [[bytes(500)]] * 300); database.commit()\"";

/// Only the node's own mounts have the new library.
const UPGRADE: &str = "cd /var/lib/upgrade
    libc=$(grep -om1 '/.*/libc.so.6' /proc/self/maps)
    cp $libc /run/libc; echo new >>/run/libc; mount --bind /run/libc $libc
    rm dash; cp /bin/bash dash; echo 'echo new script' >script";

/// A copy has eight bytes more than its file.
const COPIES_OF_LIBC: &str = "size=$(stat -Lc %s /lib/x86_64-linux-gnu/libc.so.6)
    find /var/lib/homing/jobs -ignore_readdir_race -size +$((size - 9))c -size -$((size + 9))c -printf '%i\\n' | sort -u | wc -l";
