//! A job behaves like an ordinary program started by its owner.

use cluster_tests::lab::{Ground, User, homing};
use cluster_tests::support::{PATIENCE, place, wait_for};

use crate::deaths::has_socket;
use crate::desk::Desk;

/// A script that prints everything that a program inherits from its parent. It omits the soft limit on file locks,
/// which homing uses to mark a run.
const MIRROR: &str = "id -u; id -g; id -G; pwd; umask; ulimit -a | grep -v ^locks; ulimit -Ha; env -u HOMING_JOB -u HOMING_CPUS -u HOMING_ATTEMPT -u _ -u OLDPWD -u PWD | sort; cat; grep -E '^(Cap|Sig[BIC]|NoNewPrivs|Seccomp:|Threads)' /proc/self/status; readlink /proc/self/exe; echo error >&2; exit 7";

pub(crate) fn as_its_owner(ground: Ground) {
    let desk = Desk::new(ground, 1);
    desk.write("/tmp/mirror", MIRROR);
    desk.write("/tmp/input", "what it reads\n");
    desk.for_both(compare_with_native);
    compare_with_native(&desk.of(User::Root));
    for (line, code) in [("sh -c \"kill -9 \\$\\$\"", 137), ("/no/such/program", 127), ("/etc/passwd", 126)] {
        let job = desk.submit(&format!("-- {line}"));
        assert_eq!(desk.wait(&job), code, "{line}");
    }
    let job = desk.submit("--workdir /root/none -- true");
    assert_eq!(desk.wait(&job), 125);
    assert!(desk.row(&job)["note"].as_str().unwrap().contains("/root/none"));
}

fn compare_with_native(desk: &Desk) {
    let (id, home, homing) = (desk.user.id(), desk.user.home(), homing().unwrap());
    // Use an unusual supplementary group, resource limits and umask.
    let own = |line: &str| {
        let groups =
            if desk.user == User::Worker { "--keep-groups".into() } else { format!("--groups {id},44,1234") };
        desk.run_as(User::Root, &format!("setpriv --reuid {id} --regid {id} {groups} env HOME={home} EXTRA=1 sh -c 'cd /tmp && umask 027 && ulimit -n 777 && ulimit -S -c 0 && {line}'"))
    };
    let native = own("sh /tmp/mirror </tmp/input");
    let job = own(&format!("{} submit --env EXTRA --stdin input -- sh /tmp/mirror", homing.display()));
    assert_eq!(job.code, 0, "{}", String::from_utf8_lossy(&job.errors));
    let job = job.text();
    let status = desk.wait(&job);
    let logs = desk.homing(&format!("logs {job}"));
    assert_eq!(logs.text(), native.text(), "{}", desk.logs());
    assert_eq!((status, logs.errors), (native.code, native.errors));
    assert_eq!(native.code, 7);
}

pub(crate) fn output(ground: Ground) {
    Desk::new(ground, 1).for_both(output_of);
}

fn output_of(desk: &Desk) {
    // The script prints a line each time the test creates a trigger file.
    let asks =
        "for n in 1 2 3; do until [ -e say$n ]; do sleep 0.01; done; echo word $n; echo error $n >&2; done";
    desk.write("asks", asks);
    let job = desk.submit("-- sh asks");
    let follower = desk.start_homing(&format!("logs -f {job}"));
    let attached = desk.start_homing(&format!("attach {job}"));
    wait_for("`homing attach` to connect to the agent", || has_socket(attached.outer_pid()));
    let mut expected = String::new();
    for number in 1..=3 {
        desk.write(&format!("say{number}"), "");
        expected.push_str(&format!("word {number}\n"));
        follower.wait_for_output(PATIENCE, |output| output == expected.as_bytes()).unwrap();
    }
    let followed = follower.finish(PATIENCE).unwrap();
    assert_eq!(String::from_utf8_lossy(&followed.errors), "error 1\nerror 2\nerror 3\n");
    let attached = attached.finish(PATIENCE).unwrap();
    let seen = attached.text();
    assert!(attached.code == 0 && seen.ends_with("word 3") && expected.trim().ends_with(&seen), "{seen}");
    // Output within the size limit must match byte for byte; larger output loses its beginning.
    let many = desk.submit("-- seq 1 1000000");
    assert_eq!(desk.wait(&many), 0);
    let native = desk.run_as(desk.user, "seq 1 1000000");
    assert_eq!(desk.homing(&format!("logs {many}")).output, native.output);
    let more = desk.submit("-- sh -c \"seq 1 8000000; echo end\"");
    assert_eq!(desk.wait(&more), 0);
    let logs = desk.homing(&format!("logs {more}"));
    let text = String::from_utf8_lossy(&logs.output);
    assert!(text.ends_with("7999999\n8000000\nend\n"), "the end of the output should be kept");
    assert!(text.len() <= 32 << 20, "the stored output exceeds the limit: {} bytes", text.len());
    assert!(String::from_utf8_lossy(&logs.errors).contains("were dropped"));
    // Redirect the output to a file.
    let own = desk.submit("--stdout out.%j --stderr out.%j -- sh -c \"echo out; echo err >&2\"");
    assert_eq!(desk.wait(&own), 0);
    assert_eq!(desk.file(&format!("out.{own}")), "out\nerr\n");
    let stat = desk.run_as(desk.user, &format!("stat -c %U:%a out.{own}")).text();
    assert_eq!(stat, format!("{}:644", desk.user.name()));
    assert!(String::from_utf8_lossy(&desk.homing(&format!("logs {own}")).errors).contains("goes to"));
}

pub(crate) fn moves(ground: Ground) {
    Desk::new(ground, 2).for_both(moves_of);
}

fn moves_of(desk: &Desk) {
    let count = "$|=1; for $n (1..400) { print \"$n\\n\"; select undef, undef, undef, 0.01 } select undef, undef, undef, 0.01 until -e 'end'; exit 9";
    desk.write("count", count);
    let job = desk.submit("-- perl count");
    desk.wait_for_state(&job, "running");
    let pid = u32::try_from(desk.row(&job)["pid"].as_u64().unwrap()).unwrap();
    wait_for("the process to be managed", || place(&desk.lab, pid).is_some());
    desk.done(&format!("move {pid} n2"));
    assert_eq!(desk.row(&job)["at"], "n2", "{}", desk.row(&job));
    desk.done(&format!("move {pid} home"));
    desk.done(&format!("move {pid} n2"));
    desk.write("end", "");
    assert_eq!(desk.wait(&job), 9);
    let native = desk.run_as(desk.user, "seq 1 400");
    assert_eq!(desk.homing(&format!("logs {job}")).output, native.output);
}
