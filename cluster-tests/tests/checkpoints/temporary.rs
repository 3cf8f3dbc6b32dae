//! Which files of `/tmp` a job takes through a reboot.

use cluster_tests::lab::User;

use super::reboots::reboot;
use super::run_as;
use crate::workers::observe::wait_until;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(super) fn only_used() {
    let mut lab = cluster(1, NO_BALANCING);
    let shell = Shell::on_disk(&lab, "temporary");
    shell.run("sh -ec 'mkdir /tmp/old; truncate -s 40M /tmp/old/image'");
    // A file counts as changed for up to two seconds.
    wait_until(&lab, "the file to age", || {
        !shell.run("find /tmp/old/image ! -newerct '2 seconds ago'").is_empty()
    });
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
    // The second checkpoint must have the files that were used before the first.
    for verb in ["suspend", "resume", "suspend"] {
        shell.run(&format!("homing {verb} {}", ids.join(" ")));
        run_as(User::Colleague, &shell, &format!("homing {verb} {large}"));
    }
    drop(unrelated);
    reboot(&mut lab);

    let shell = Shell::on_disk(&lab, "temporary");
    run_as(User::Colleague, &shell, ": >/dev/shm/contested");
    shell.run("mkdir -m 755 /tmp/private");
    shell.stop();
    shell.run(&format!("homing resume {}", ids.join(" ")));
    for (id, (name, _, output)) in ids.iter().zip(JOBS) {
        assert_eq!((shell.wait(id), shell.run(&format!("homing logs {id}"))), (0, output.into()), "{name}");
    }
    shell.run("test ! -e /dev/shm/unrelated -a ! -e /tmp/lock");
    let held = run_as(User::Colleague, &shell, &format!("homing resume {large} 2>&1 || echo status $?"));
    assert!(["/tmp/result", "too large", "status 6"].iter().all(|part| held.contains(part)), "{held}");
}

/// Another program of the jobs' user.
const UNRELATED: &str =
    "for file in /tmp/data /dev/shm/unrelated /dev/shm/contested /tmp/lock; do echo >$file; done
    printf %40000000s >/tmp/data; exec idle unrelated 1";

/// A job with a file that is too large, and that only a finished child has known.
const LARGE: &str = "cd /; perl -e 'open F, q(>t) . q(mp/result); print F q(x) x 40e6'; echo written; sleep 1000; cat t?p/result";

/// The name, script and output of each job. None has the paths of all its files in memory at the pause.
const JOBS: [(&str, &str, &str); 7] = [
    ("nothing", "PAUSE; echo done", "done"),
    ("busy", "cd /tmp; head -c 50M /dev/zero >/dev/null; PAUSE; echo done", "done"),
    ("pattern", "for i in 1 2 3; do echo $i >/tmp/part.$i; done; PAUSE; cat /tmp/part.*", "1\n2\n3"),
    ("directory", "cd /tmp; seq 100 | split -l 10; PAUSE; cat x?? | wc -l", "100"),
    ("child", "perl -e 'open F, q(>/t) . q(mp/stage); print F 42'; PAUSE; cat /t?p/stage", "42"),
    ("beside", "cd /; perl -e 'open F, q(>t) . q(mp/old/new); print F 7'; PAUSE; cat t?p/old/new", "7"),
    ("private", "mkdir -m 700 /tmp/private; cd /tmp/private; PAUSE; stat -c %a .", "700"),
];
