//! An orderly reboot of a node with systemd, while it hosts the workers of ordinary programs or is the home of jobs.

use std::time::Duration;

use cluster_tests::lab::systemd::SystemdContainer;
use cluster_tests::support::{is_full, repetitions, wait_for};

use super::package::{root, user};

/// Reboots `guest`, which is the node `bravo`, and compares each program's output with that of a native run.
pub(crate) fn workers_survive(home: &SystemdContainer, guest: &SystemdContainer) {
    // Only the long form of the tests installs R.
    let programs: Vec<_> = PROGRAMS.into_iter().filter(|(name, _)| is_full() || *name != "Rscript").collect();
    let run = |script: &str| user(home, &format!("mkdir -p reboot/workers; cd reboot; {script}"));
    for (name, text) in &programs {
        run(&format!("cat >{name}.in <<'END'\n{text}END\ntouch go; {name} {name}.in >{name}.native"));
    }
    if is_full() {
        println!("the shutdown of an idle node took {:.1?}", reboot(guest));
    }
    for round in 1..=repetitions(1, 10) {
        run("rm -rf go workers/* ./*.status");
        for (name, _) in &programs {
            run(&format!(
                "(set +e; homing run -- {name} {name}.in; echo $? >{name}.status) >{name}.out 2>&1 &"
            ));
        }
        wait_for("two workers of each program", || run("ls workers").lines().count() == 2 * programs.len());
        let workers = run("ls workers");
        workers.lines().for_each(|pid| move_to_guest(home, pid));
        let took = reboot(guest);
        println!("round {round}: the shutdown with {} workers took {took:.1?}", workers.lines().count());
        run("for pid in $(ls workers); do kill -0 $pid; done");
        // The node is open again.
        move_to_guest(home, workers.lines().next().unwrap());
        run("touch go");
        for (name, _) in &programs {
            let output =
                run(&format!("until [ -s {name}.status ]; do sleep 0.1; done; cat {name}.out {name}.status"));
            assert_eq!(output, run(&format!("cat {name}.native; echo 0")), "{name} in round {round}");
        }
    }
}

/// Reboots the home of a job, which must then continue in the same attempt.
pub(crate) fn a_job_survives(home: &SystemdContainer) {
    let run = |script: &str| user(home, &format!("mkdir -p /var/tmp/job; cd /var/tmp/job; {script}"));
    // A task with a memory limit has a scope of its own.
    let jobs = ["", "--mem-limit 200M"].map(|flags| {
        let script = "echo begun; echo unchanged >/dev/shm/job-$HOMING_JOB; touch $HOMING_JOB; until [ -e go ]; do sleep 0.1; done
            echo $(cat /dev/shm/job-$HOMING_JOB) in attempt $HOMING_ATTEMPT";
        run(&format!("job=$(homing submit --cpus 0 {flags} -- sh -c '{script}'); until [ -e $job ]; do sleep 0.1; done; echo $job"))
    });
    root(
        home,
        &format!("echo '{FIRST_USER_UNIT}' >/etc/systemd/system/first.service; systemctl enable --now first"),
    );
    reboot(home);
    root(home, "systemctl disable first; rm /etc/systemd/system/first.service; systemctl daemon-reload");
    run("touch go");
    for job in jobs {
        run(&format!("grep -q ended /run/job-{job}"));
        assert_eq!(run(&format!("homing wait {job}; homing logs {job}")), "begun\nended in attempt 0");
    }
}

/// Migrates and pins a worker. The nodes may still be connecting, or the load balancer may be migrating it.
fn move_to_guest(home: &SystemdContainer, pid: &str) {
    user(home, &format!("until homing move --alone {pid} bravo; do sleep 0.3; done"));
}

/// Reboots a machine, and returns how long systemd took to stop its units.
fn reboot(machine: &SystemdContainer) -> Duration {
    // The reboot may kill this shell, so its status means nothing.
    machine.shell("root", "rm -f /mnt/stopped-at; date +%s%3N >/mnt/stopping-at; systemctl reboot").unwrap();
    wait_for("the machine to boot again", || {
        machine.shell("root", "test -e /mnt/stopped-at; systemctl is-active homing").unwrap().status.success()
    });
    Duration::from_millis(
        root(machine, "echo $(($(cat /mnt/stopped-at) - $(cat /mnt/stopping-at)))").parse().unwrap(),
    )
}

/// The interpreters and their programs.
const PROGRAMS: [(&str, &str); 3] = [
    ("python3", include_str!("../../programs/reboot/pool.py")),
    ("sh", include_str!("../../programs/reboot/xargs.sh")),
    ("Rscript", include_str!("../../programs/reboot/mclapply.R")),
];

/// Notes the temporary files of jobs that exist before the agent starts, and changes them after it has exited.
const FIRST_USER_UNIT: &str = r#"[Unit]
Before=homing.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=find /dev/shm -name job-* -exec cp -t /run {} +
ExecStop=find /dev/shm -name job-* -exec perl -e "open F, q(+<), $$_ and truncate F, 0 and print F q(ended) for @ARGV" {} +
[Install]
WantedBy=multi-user.target"#;
