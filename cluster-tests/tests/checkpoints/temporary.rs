//! Which files of `/tmp` a job takes through a reboot.

use cluster_tests::lab::User;
use cluster_tests::support::restart_agents;

use super::commands::stop;
use super::reboots::{reboot, reboot_with, shut_down};
use super::{assert_fails, record_file, run_as, suspend_and_kill};
use crate::workers::observe::{job, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn only_used() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "temporary");
    let private = format!("/tmp/user/{}", User::Worker.id());
    let log_in = format!("mkdir -m 711 /tmp/user; install -d -o {} {private}", User::Worker.id());
    run_as(User::Root, &shell, &log_in);
    shell.run(
        "sh -ec 'mkdir /tmp/old; echo 5 >/tmp/old/input; echo 6 >/tmp/input; echo 1234 | tee /tmp/shrunk >/tmp/mode; truncate -s 10K /tmp/old/pack; truncate -s 40M /tmp/old/image'",
    );
    wait_until_aged(&shell, "/tmp/old/image");
    let ids = JOBS.map(|(name, script, _)| {
        shell.write(
            name,
            &format!(
                "{}\n",
                script.replace("PAUSE", &format!("(cd /var/lib/temporary; exec idle {name} 1)"))
            ),
        );
        let id = shell.submit(&format!("--cpus 0 -- bash {name}"));
        shell.pid(name);
        id
    });
    shell.write("large", LARGE);
    let large = run_as(User::Colleague, &shell, "homing submit --cpus 0 -- bash large");
    wait_until(&lab, "the large file", || {
        run_as(User::Colleague, &shell, &format!("homing logs {large}")) == "written"
    });
    shell.write("unrelated", UNRELATED);
    let unrelated = shell.start("bash unrelated");
    shell.pid("unrelated");
    wait_until_aged(&shell, "/tmp/data");
    let id_of = |name: &str| &ids[JOBS.iter().position(|job| job.0 == name).unwrap()];
    let assert_held_for = |name: &str, path: &str, shell: &Shell<'_>| {
        assert_fails(
            shell,
            &format!("homing resume {}", id_of(name)),
            6,
            &format!("{path} (it was deleted or renamed"),
        );
    };
    // The last checkpoint must have the files that were used before the first. The agent is killed in between.
    let jobs = [(User::Worker, ids.join(" ")), (User::Colleague, large.clone())];
    jobs.iter().for_each(|(user, ids)| suspend_and_kill(*user, &shell, ids));
    restart_agents(&lab, 1..=1, &[], &[]);
    shell.run("sh -c 'rm -r /tmp/renewed; mkdir /tmp/renewed'");
    assert_held_for("renewed", "/tmp/renewed/log", &shell);
    for verb in ["resume", "suspend"] {
        jobs.iter().for_each(|(user, ids)| _ = run_as(*user, &shell, &format!("homing {verb} {ids}")));
    }
    drop(unrelated);
    shut_down(&lab);
    reboot_with(&mut lab, |lab| _ = Shell::on_disk(lab, "temporary").run("mkdir -m 755 /tmp/private"));

    let shell = Shell::on_disk(&lab, "temporary");
    run_as(User::Colleague, &shell, ": >/dev/shm/contested");
    run_as(User::Colleague, &shell, "! mkdir /tmp/stage");
    shell.run(
        "sh -c 'rm -r /tmp/held /tmp/spool/taken /tmp/spool/open /tmp/current /dev/shm/.homing-restored-*'",
    );
    run_as(User::Root, &shell, &format!("{log_in}; homing restore-temporary-files"));
    assert_held_for("spool", "/tmp/spool/open", &shell);
    assert_held_for("current", "/tmp/current", &shell);
    // The other jobs' files are older than the record, and have changed since this job's start.
    for (name, has_stage) in [("busy", false), ("child", true)] {
        let id = id_of(name);
        shell.run(&format!("sh -ec 'homing resume {id}; homing suspend {id}'"));
        let search = ["grep", "-q", "/tmp/stage", &record_file(id, "checkpoint")];
        assert_eq!(lab.node(1).run(&search).is_ok(), has_stage, "{name}");
    }
    shell.stop();
    shell.run(&format!("homing resume {}", ids.join(" ")));
    for (id, (name, _, output)) in ids.iter().zip(JOBS) {
        assert_eq!((shell.wait(id), shell.run(&format!("homing logs {id}"))), (0, output.into()), "{name}");
    }
    shell.run("test ! -e /dev/shm/unrelated -a ! -e /tmp/lock");
    let held = run_as(User::Colleague, &shell, &format!("homing resume {large} 2>&1 || echo status $?"));
    assert!(["/tmp/result", "too large", "status 6"].iter().all(|part| held.contains(part)), "{held}");
}

/// With `relatime`, the programs can have read the files while no agent ran. They have also listed a large directory.
pub(super) fn possibly_used() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "guessed");
    shell.run("sh -ec 'mkdir /tmp/data; truncate -s 40M /tmp/large /tmp/data/next; echo 1 | tee /tmp/taken /tmp/later >/tmp/small'");
    wait_until_aged(&shell, "/tmp/small");
    shell.run("head -c 1 /tmp/large /tmp/taken /tmp/later /tmp/small");
    wait_until_aged(&shell, "/tmp/small");
    shell.write("script", "ls /t?p/data >/dev/null; idle $1 1; cat /t?p/small");
    let id = shell.submit("--cpus 0 --restart always -- bash script job");
    let program = shell.start("bash script program");
    let _ = ["job", "program"].map(|name| shell.pid(name));
    restart_agents(&lab, 1..=1, &[], &[]);
    stop(&shell, program, "saved");
    // The second checkpoint must remember that the restored files are guesses.
    for (taken, reported) in [("/tmp/taken", &["/tmp/large", "/tmp/data"][..]), ("/tmp/later", &[])] {
        run_as(User::Root, &Shell::on_disk(&lab, "guessed"), "homing drain --wait --suspend n1");
        shut_down(&lab);
        reboot_with(&mut lab, |lab| {
            let shell = Shell::on_disk(lab, "guessed");
            run_as(User::Colleague, &shell, &format!(": >{taken}"));
            shell.run("mkdir /tmp/data");
        });
        let shell = Shell::on_disk(&lab, "guessed");
        run_as(User::Root, &shell, "homing undrain n1");
        wait_until(&lab, "the hold", || {
            let listing = shell.run(&format!("homing show {id}"));
            reported.iter().chain([&taken]).all(|path| listing.contains(path))
        });
        shell.run(&format!("homing resume {id}"));
    }
    let shell = Shell::on_disk(&lab, "guessed");
    shell.stop();
    assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, "1".into()));
    assert_eq!(job(&lab, &id)["attempt"], 0);
    assert_fails(&shell, "homing restore saved", 125, "may need /tmp/large (it is gone");
    assert_fails(&shell, "homing restore saved", 125, "may need /tmp/later (it now belongs");
    assert_eq!(shell.run("homing restore --ignore-missing saved"), "1");
}

/// Other programs change the files of two jobs while those are suspended. Four more jobs use files of another user, and one only names one.
pub(super) fn of_others() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "others");
    shell.run("mkdir -m 777 /tmp/open");
    let prepare =
        "mkdir -m 1777 /tmp/project /tmp/batch; echo 1 | tee /tmp/open/theirs /tmp/input >/tmp/unused";
    run_as(User::Colleague, &shell, prepare);
    // Otherwise every job may have made this directory.
    wait_until_aged(&shell, "/tmp/open -maxdepth 0");
    let [changed, alone, crowded, below, stated, above, listing] = [
        ("changed", "mkdir /tmp/spool; cd /tmp; echo old | tee lock spool/taken >spool/count; PAUSE; grep -rs . lock spool | sort"),
        ("alone", "echo 4 >/tmp/alone; echo 5 >/tmp/beside; PAUSE; cat /tmp/alone /tmp/beside"),
        ("crowded", "mkdir /tmp/mine; head -c 5M /dev/zero >/tmp/whole; echo 3 >/tmp/mine/part; find /tmp -maxdepth 1 -name 'pro*' -exec ls {} + >/dev/null; : /tmp/unused$n; PAUSE; cat /tmp/mine/part; wc -c </tmp/whole"),
        ("below", "cd /; (cd t?p; echo 2 >project/mine); PAUSE; cat t?p/project/mine"),
        ("stated", "mkdir -p tmp; echo 1 >./tmp/input; PAUSE; cat ./tmp/input || echo 'see /tmp/input'"),
        ("above", "cat /tmp/open/theirs >/dev/null; PAUSE; cat /tmp/open/theirs"),
        ("listing", "cd /tmp; d=$PWD/batch; cd /; ls $d; PAUSE; ls -d $d"),
    ]
    .map(|(name, script)| {
        shell.write(name, &script.replace("PAUSE", &format!("(cd /var/lib/others; exec idle {name} 1)")));
        let id = shell.submit(&format!("--cpus 0 -- bash {name}"));
        shell.pid(name);
        id
    });
    // The second checkpoint must still know whose files have been used.
    let ids = format!("{changed} {alone} {crowded} {below} {stated} {above} {listing}");
    suspend_and_kill(User::Worker, &shell, &ids);
    shell.run(&format!("sh -ec 'homing resume {ids}; homing suspend {ids}'"));
    shell.write("unseen", "idle early 1; f=$(echo /t?p/input); cat $f >/dev/null; idle unseen 1; cat $f");
    let unseen = shell.submit("--cpus 0 -- bash unseen");
    let early = shell.pid("early");
    lab.node(1).kill_agent();
    shell.run(&format!("kill {early}"));
    shell.pid("unseen");
    lab.node(1).start_agent().unwrap();
    lab.wait_for_members().unwrap();
    shell.run(&format!("homing suspend {unseen}"));
    shell.run("sh -ec 'cd /tmp; rm lock spool/taken; echo new | tee spool/count mine/part >spool/added; truncate -s 30M mine/other'");
    shell.run("rm /tmp/beside");
    shut_down(&lab);
    // A name that is taken only in this boot keeps no other file from being updated.
    reboot_with(&mut lab, |lab| {
        _ = run_as(User::Colleague, &Shell::on_disk(lab, "others"), "mkdir /tmp/alone")
    });

    let shell = Shell::on_disk(&lab, "others");
    shell.write("younger", "echo newer >/tmp/spool/count; idle younger 1; ls /tmp/spool");
    let younger = shell.submit("--cpus 0 -- bash younger");
    shell.pid("younger");
    shell.run(&format!("homing suspend {younger}"));
    shell.run("sh -c 'echo 6 >/tmp/beside'");
    shut_down(&lab);
    reboot(&mut lab);

    let shell = Shell::on_disk(&lab, "others");
    shell.stop();
    shell.run(&format!("homing resume {younger}"));
    assert_eq!(
        (shell.wait(&younger), shell.run(&format!("homing logs {younger}"))),
        (0, "added\ncount".into())
    );
    let assert_held = |id: &str, reason: &str| {
        // A long list is in a file.
        let lists = "find /tmp -maxdepth 1 -name \"*-lacks-*\" -exec cat {} \\; -delete";
        let held = shell.run(&format!("sh -c 'homing resume {id} 2>&1; echo status $?; {lists}'"));
        assert!(held.contains(reason) && held.contains("status 6"), "{held}");
    };
    assert_held(&crowded, "/tmp/mine (only a part");
    // The program that has changed their files may have left its result in that directory.
    for id in [&changed, &alone] {
        assert_held(id, "/tmp/mine (it is gone, and was created or changed");
    }
    shell.run(&format!("homing resume {changed} {alone} {crowded} {stated}"));
    assert_held(&below, "/tmp/project (it is gone, and was another");
    assert_held(&above, "/tmp/open (only a part");
    assert_held(&listing, "/tmp/batch (it is gone");
    assert_held(&unseen, "/tmp/input (it is gone");
    run_as(User::Colleague, &shell, prepare);
    shell.run("sh -c 'echo 2 >/tmp/project/mine'");
    shell.run(&format!("homing resume {below} {above} {listing} {unseen}"));
    for (id, output) in [
        (changed, "spool/added:new\nspool/count:newer"),
        (crowded, "new\n5242880"),
        (alone, "4\n6"),
        (below, "2"),
        (above, "1"),
        (listing, "/tmp/batch"),
        (unseen, "1"),
        (stated, "1"),
    ] {
        assert_eq!((shell.wait(&id), shell.run(&format!("homing logs {id}"))), (0, output.into()));
    }
}

/// A file counts as changed or read for up to two seconds.
pub(super) fn wait_until_aged(shell: &Shell<'_>, path: &str) {
    let find = format!("find {path} ! -newerct '2 seconds ago' ! -newerat '2 seconds ago'");
    wait_until(shell.lab, "the file to age", || !shell.run(&find).is_empty());
}

/// Another program of the jobs' user.
const UNRELATED: &str =
    "for file in /tmp/data /dev/shm/unrelated /dev/shm/contested /tmp/lock; do echo >$file; done
    printf %40000000s >/tmp/data; exec idle unrelated 1";

/// A job with a file that is too large, and that only a finished child has known.
const LARGE: &str = "cd /; perl -e 'open F, q(>t) . q(mp/result); print F q(x) x 40e6'; echo written; sleep 1000; cat t?p/result";

/// The name, script and output of each job. None has the paths of all its files in memory at the pause.
const JOBS: [(&str, &str, &str); 17] = [
    ("nothing", "PAUSE; echo done", "done"),
    ("busy", "cd /tmp; head -c 50M /dev/zero >/dev/null; PAUSE; echo done", "done"),
    ("pattern", "for i in 1 2 3; do echo $i >/tmp/part.$i; done; PAUSE; cat /tmp/part.*", "1\n2\n3"),
    ("directory", "cd /tmp; seq 100 | split -l 10; PAUSE; cat x?? | wc -l", "100"),
    ("child", "perl -e 'open F, q(>/t) . q(mp/stage); print F 42'; PAUSE; cat /t?p/stage", "42"),
    ("beside", "cd /; perl -e 'open F, q(>t) . q(mp/old/new); print F 7'; PAUSE; cat t?p/old/new", "7"),
    ("reader", "cd /; cat t?p/input t?p/old/input >/dev/null; PAUSE; cat t?p/input t?p/old/input", "6\n5"),
    (
        "noatime",
        "cd /; cat t?p/old/input; dd if=$(echo t?p/old/pack) iflag=noatime &>/dev/null; PAUSE; wc -c <t?p/old/pack",
        "5\n10240",
    ),
    (
        "unopened",
        "cd /; perl -e 'truncate q(t) . q(mp/shrunk), 2'; chmod 400 t?p/mode; PAUSE; stat -c %a t?p/mode; cat t?p/shrunk",
        "400\n12",
    ),
    ("grouped", "mkdir -m 2750 /tmp/grouped; PAUSE; stat -c %a /tmp/grouped", "2750"),
    ("nested", "t=$(mktemp -p /tmp/user/$UID); echo 8 >$t; PAUSE; cat $t", "8"),
    ("linked", "echo 1 >/tmp/one; ln /tmp/one /tmp/two; PAUSE; echo 2 >>/tmp/one; cat /tmp/two", "1\n2"),
    ("released", ": >/tmp/held; PAUSE; test -e /tmp/held || echo released", "released"),
    (
        "spool",
        "mkdir /tmp/spool; touch /tmp/spool/{left,taken}; exec 3>/tmp/spool/open; PAUSE; ls /tmp/spool",
        "left\nopen",
    ),
    (
        "renewed",
        "mkdir /tmp/renewed; : >/tmp/renewed/lock; exec 3>/tmp/renewed/log; PAUSE; ls /tmp/renewed",
        "log",
    ),
    ("current", "mkdir /tmp/current; cd /tmp/current; echo 9 >part; PAUSE; cat part", "9"),
    ("private", "mkdir -m 700 /tmp/private; cd /tmp/private; PAUSE; stat -c %a .", "700"),
];
