//! Jobs whose standard streams are those of the submitting command.

use cluster_tests::lab::{Backend, homing};
use cluster_tests::support::wait_for;

use crate::jobs::session::UserSession;

pub(crate) fn an_interactive_job_has_its_commands_streams_and_ends_with_it(backend: Backend) {
    let session = UserSession::new(backend, 2);
    check_pipes(&session);
    check_terminal(&session);
}

fn check_pipes(session: &UserSession) {
    let run = |script: &str| {
        session
            .write("command", &format!("homing() {{ {} \"$@\"; }}\n{script}", homing().unwrap().display()));
        session.run_as(session.user, "bash command")
    };
    for home in ["n1", "n2"] {
        let submit = format!("homing submit -I --workdir /tmp --home {home} --");
        let copied = run(&format!(
            "seq 300000 | {submit} sh -c 'cat; echo done >&2; exit 7' | cksum; echo ${{PIPESTATUS[1]}}"
        ));
        assert_eq!(copied.text(), run("seq 300000 | cksum; echo 7").text(), "{copied:?}");
        assert_eq!(copied.stderr, b"done\n");
    }
    assert_eq!(run("homing submit -I -- no-such-program").code, 127);
    assert_eq!(run("homing submit -I -- sh -c 'kill -SEGV $$'").code, 139);
    assert_eq!(run("homing submit -I --time 1s -- sleep 300").code, 124);
    assert_eq!(run("homing submit -I -- yes | head -1; echo ${PIPESTATUS[0]}").text(), "y\n141");
    assert_eq!(run("homing submit -I -- wc -c </tmp").code, 1);
    assert_eq!(run("homing submit -I --hold --job-name late --timeout 100ms -- true").code, 7);
    assert_eq!(session.job_json("late")["state"], "cancelled");
    assert_eq!(run("seq 2 | while read x; do homing slurm srun -i none echo $x; done").text(), "1\n2");
    assert_eq!(
        run("homing submit -I -- sh -c 'exec /proc/$PPID/exe slurm srun -l echo a >/dev/full'").code,
        1
    );
    assert!(session.homing_fails(6, "rerun 1").contains("interactive"));

    let ranks = run("echo in | homing slurm srun -n 2 -t 5 sh -c 'echo $SLURM_PROCID $(cat)' | sort");
    assert_eq!(ranks.text(), "0 in\n1 in", "{ranks:?}");
    // Each step takes the job's only core, so none finds the other's directory.
    let step = "homing slurm srun sh -c 'mkdir busy && sleep 0.2 && rmdir busy && echo alone'";
    session.write(
        "steps",
        &format!(
            "#!/bin/bash\nfor i in 1 2 3; do {} & done; wait\n",
            step.replacen("homing", &homing().unwrap().to_string_lossy(), 1)
        ),
    );
    assert_eq!(
        run(
            "homing submit -q --wait --sbatch --stdout alone --stderr /dev/null ./steps >/dev/null; cat alone"
        )
        .text(),
        "alone\nalone\nalone"
    );
}

fn check_terminal(session: &UserSession) {
    let (homing, mut terminal) = (homing().unwrap(), session.node().terminal(session.user).unwrap());
    let shell = format!("{} submit -I --workdir /tmp --home n2 --env PS1=job'> ' --", homing.display());
    let shell = format!("{shell} bash --norc --noediting");
    let modes = terminal.run("stty -g").unwrap();
    terminal.type_line(&shell);
    terminal.wait_text("job> ").unwrap();
    terminal.resize(30, 100).unwrap();
    wait_for("the new size", || {
        terminal.type_line("stty size");
        terminal.wait_text("job> ").unwrap().contains("30 100")
    });
    terminal.type_line("sh -c 'echo run$((1))ning; exec sleep 300'");
    terminal.wait_text("run1ning").unwrap();
    terminal.press("\x03");
    terminal.wait_text("job> ").unwrap();
    terminal.type_line("exit 5");
    terminal.wait_prompt().unwrap();
    assert_eq!(terminal.run("echo $?; stty -g").unwrap(), format!("5\n{modes}"));

    terminal.type_line(&format!("{} submit -I --hold --job-name held", homing.display()));
    terminal.wait_text("is waiting: held").unwrap();
    terminal.press("\x03");
    terminal.wait_prompt().unwrap();
    session.wait_for_state("held", "cancelled");

    terminal.type_line(&shell.replace(" -I ", " -I --job-name orphan "));
    terminal.wait_text("job> ").unwrap();
    session.run_as(session.user, "pkill -KILL -f 'job-name [o]rphan'");
    assert_eq!(session.wait("orphan"), 129);
    terminal.wait_prompt().unwrap();
    terminal.run("stty sane").unwrap();

    terminal.type_line(&shell);
    terminal.wait_text("job> ").unwrap();
    session.lab.power_off(2).unwrap();
    terminal.wait_text("does not answer").unwrap();
    terminal.press("\x03");
    terminal.wait_text("cancelled job").unwrap();
}
