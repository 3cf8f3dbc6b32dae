//! Another user puts a file in the place of one that a saved program uses.

use cluster_tests::lab::{Lab, User};

use super::commands::stop;
use super::reboots::{reboot, shut_down};
use super::{assert_fails, attempt, node_with_pause_at, run_as, suspend_and_kill, while_paused};
use crate::workers::observe::{job, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn before_the_check() {
    let mut lab = cluster(1, NO_BALANCING);
    a_job_waits_for_its_own_output(&Shell::new(&lab, "job"));
    every_kind_of_path_is_checked(&Shell::new(&lab, "kinds"));
    a_job_notices_another_temporary_directory(&mut lab);
}

fn a_job_notices_another_temporary_directory(lab: &mut Lab) {
    let shell = Shell::on_disk(lab, "temporary");
    let ids = [("same-boot", 0), ("next-boot", 0), ("unsaved", 40 << 20)].map(|(name, bytes)| {
        let script = format!(
            "top=$PWD; mkdir /tmp/{name}; cd /tmp/{name}; echo kept >part; head -c {bytes} /dev/urandom >large; \
             (cd $top; idle {name} 1); cat part"
        );
        let id = shell.submit(&format!("--cpus 0 -- sh -c '{script}'"));
        shell.pid(name);
        suspend_and_kill(User::Worker, &shell, &id);
        id
    });
    shell.stop();
    let replace_and_resume = |lab: &Lab, name: &str, id: &str| {
        let shell = Shell::on_disk(lab, "temporary");
        shell.run(&format!("sh -ec 'mv /tmp/{name} /tmp/moved; mkdir /tmp/{name}'"));
        assert_fails(&shell, &format!("homing resume {id}"), 6, "has taken its name");
        shell.run(&format!("sh -ec 'rmdir /tmp/{name}; mv /tmp/moved /tmp/{name}; homing resume {id}'"));
        assert_eq!((shell.wait(id), shell.run(&format!("homing logs {id}"))), (0, "kept".into()));
    };
    replace_and_resume(lab, "same-boot", &ids[0]);
    replace_and_resume(lab, "unsaved", &ids[2]);
    shut_down(lab);
    reboot(lab);
    wait_until(lab, "the files", || lab.node(1).read_file("/tmp/next-boot/part").is_ok());
    replace_and_resume(lab, "next-boot", &ids[1]);
}

fn a_job_waits_for_its_own_output(shell: &Shell<'_>) {
    let id = shell.submit("-- sh -c 'umask 077; exec >result; idle waiting 1; echo private'");
    shell.pid("waiting");
    suspend_and_kill(User::Worker, shell, &id);
    run_as(User::Colleague, shell, "mv result own; umask 0; : >result");
    shell.stop();
    attempt(shell, &format!("homing resume {id}"));
    wait_until(shell.lab, "the refusal", || {
        assert_eq!(shell.read("result"), "");
        job(shell.lab, &id)["note"]
            .as_str()
            .is_some_and(|note| note.contains("result now belongs to colleague"))
    });
    shell.run("sh -ec 'mv result foreign; mv own result'");
    shell.run(&format!("homing resume {id}"));
    assert_eq!(
        (shell.wait(&id), shell.read("result"), shell.read("foreign")),
        (0, "private\n".into(), String::new())
    );
}

fn every_kind_of_path_is_checked(shell: &Shell<'_>) {
    shell.run("sh -ec 'umask 077; echo same >input; mkfifo fifo; mkdir cwd sockets'");
    let script = "import os, socket, time\ntop = os.getcwd()\nheld = open('input'), os.open('fifo', os.O_RDWR)\n\
        listener = socket.create_server(top + '/sockets/listener', family=socket.AF_UNIX)\nos.chdir('cwd')\n\
        with open('../holder.pid', 'w') as file: print(os.getpid(), file=file)\n\
        while not os.path.exists('../stop'): time.sleep(0.01)";
    shell.write("holder.py", script);
    let original = shell.start("python3 holder.py");
    shell.pid("holder");
    stop(shell, original, "saved");
    shell.stop();
    for (name, create) in
        [("input", "echo same >"), ("fifo", "mkfifo "), ("cwd", "mkdir "), ("sockets", "mkdir ")]
    {
        shell.run(&format!("mv {name} kept"));
        for (user, reason) in [(User::Colleague, "now belongs to colleague"), (User::Worker, "now has mode")]
        {
            run_as(user, shell, &format!("umask 0; {create}{name}"));
            assert_fails(shell, "homing restore saved", 125, &format!("{name} {reason}"));
            run_as(user, shell, &format!("rm -r {name}"));
        }
        run_as(User::Colleague, shell, &format!("ln -s kept {name}"));
        assert_fails(shell, "homing restore saved", 125, &format!("{name} is a symbolic link"));
        shell.run(&format!("sh -ec 'rm {name}; mv kept {name}'"));
    }
    shell.run("homing restore saved");
}

pub(super) fn after_the_check() {
    let lab = node_with_pause_at();
    another_output_is_refused(&Shell::new(&lab, "output"));
    another_working_directory_is_refused(&Shell::new(&lab, "directory"));
    a_temporary_file_gets_its_own_mode(&Shell::new(&lab, "temporary"));
}

/// Saves a shell that runs `script`, which must call `idle waiting`, and lets it end when it is restored.
fn save(shell: &Shell<'_>, script: &str) {
    let original = shell.start(&format!("sh -ec '{script}'"));
    shell.pid("waiting");
    stop(shell, original, "saved");
    shell.stop();
}

/// Restores the program, and lets the colleague run `script` just before the command makes a system call.
fn restore_around(shell: &Shell<'_>, call: i64, script: &str) -> cluster_tests::lab::ProgramOutput {
    let restoring = shell.start(&format!("pause_at paused {call} '' -- homing restore saved"));
    while_paused(shell, || drop(run_as(User::Colleague, shell, script)));
    restoring.finish(wait_timeout()).unwrap()
}

/// The command has checked the files when it attaches to the empty processes.
const AFTER_THE_CHECK: i64 = libc::SYS_ptrace;

fn another_output_is_refused(shell: &Shell<'_>) {
    save(shell, "umask 077; exec >result; idle waiting 1; echo private");
    let refused = restore_around(shell, AFTER_THE_CHECK, "mv result own; umask 0; : >result");
    assert!(
        refused.code == 125 && String::from_utf8_lossy(&refused.stderr).contains("has been replaced"),
        "{refused:?}"
    );
    assert_eq!((shell.read("own"), shell.read("result")), (String::new(), String::new()));
}

fn another_working_directory_is_refused(shell: &Shell<'_>) {
    save(shell, "mkdir cwd; cd cwd; (cd ..; exec idle waiting 1); echo private >result");
    let refused = restore_around(shell, AFTER_THE_CHECK, "mv cwd own; mkdir -m 777 cwd");
    assert!(
        refused.code == 125 && String::from_utf8_lossy(&refused.stderr).contains("cwd has changed"),
        "{refused:?}"
    );
    assert_eq!(shell.run("ls cwd"), "");
}

fn a_temporary_file_gets_its_own_mode(shell: &Shell<'_>) {
    save(shell, "mkdir -m 777 /tmp/shared; umask 0; : >/tmp/shared/part; idle waiting 1");
    shell.run("sh -ec 'rm -r /tmp/shared; mkdir -m 777 /tmp/shared; umask 077; : >private'");
    // The file gets its name last.
    let replace = "set /tmp/shared/.homing-*; test -f $1 && ln -sf $PWD/private $1";
    succeeded(&restore_around(shell, libc::SYS_chmod, replace));
    assert_eq!(shell.run("stat -c %a private"), "600");
}
