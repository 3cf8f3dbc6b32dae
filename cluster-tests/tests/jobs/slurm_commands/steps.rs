//! The behaviour that Slurm's transcripts cannot show: steps that migrate or are refused, several nodes, and homing's own options.

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab};
use machine::sys::signal;

use crate::workers::observe::{guest_of, is_alive, job, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on_namespaces("steps_and_arrays_end_as_they_should", steps_and_arrays_end_as_they_should)
        .on_if_installed(
            &["mpicc.mpich", "mpicc.openmpi"],
            Backend::Namespaces,
            "mpi_ranks_form_one_program",
            |_| {
                mpi_ranks_form_one_program();
            },
        )
}

fn steps_and_arrays_end_as_they_should() {
    let lab = cluster_with_links();
    a_migrated_leftover_ends_with_its_step(&Shell::new(&lab, "leftover"));
    a_refused_step_fails_its_job(&Shell::new(&lab, "refused"));
    a_step_ends_in_odd_surroundings(&Shell::new(&lab, "odd"));
    exclusive_jobs_have_a_node_each(&Shell::new(&lab, "exclusive"));
    an_array_stops_after_its_failures(&Shell::new(&lab, "failures"));
    make_is_parallel_on_request(&Shell::new(&lab, "make"));
    commands_wait_for_a_restart(&Shell::new(&lab, "restart"));
}

fn cluster_with_links() -> Lab {
    let lab = cluster(2, NO_BALANCING);
    lab.node(1)
        .run(&["sh", "-ec", "cd /tmp/bin; for name in sacct sbatch squeue srun; do ln -s homing $name; done"])
        .unwrap();
    lab
}

fn a_migrated_leftover_ends_with_its_step(shell: &Shell<'_>) {
    let script = "srun sh -c \"setsid compute 7 & until [ -e go ]; do sleep 0.05; done\" | cat; idle after 1";
    let id = shell.run(&format!("sbatch --parsable --wrap '{script}'"));
    let worker = shell.pid("7");
    shell.migrate(worker, "n2");
    shell.write("go", "");
    shell.pid("after");
    assert!(!is_alive(shell.lab, worker));
    shell.wait_for_empty_guests();
    shell.stop();
    assert_eq!(shell.wait(&id), 0);
}

fn a_refused_step_fails_its_job(shell: &Shell<'_>) {
    let submitted =
        shell.start("sbatch -W -o out --wrap 'srun --bcast true; echo on'").finish(wait_timeout()).unwrap();
    assert!(String::from_utf8_lossy(&submitted.stderr).contains("will make the job fail"), "{submitted:?}");
    assert!(submitted.code == 1 && shell.read("out").ends_with("on\n"), "{submitted:?}");
    // Slurm refuses this step too, and completes its job.
    shell.run("sbatch -W --wrap 'srun -n 99 true; true'");
}

fn a_step_ends_in_odd_surroundings(shell: &Shell<'_>) {
    shell.write(
        "job",
        "#!/bin/bash -e\n(trap '' CHLD; exec srun true)\n\
         srun sh -c 'head -c 100000 /dev/zero; echo; exec idle rank 1' > >(exec idle reader 1) 2>&1 &\n\
         until [ -s rank.pid ]; do sleep 0.05; done; kill $!; wait $! || echo $?\n\
         TMPDIR=$SLURM_TMPDIR/work sbatch -Q -W -o inner --wrap 'test $TMPDIR = $SLURM_TMPDIR && echo own'",
    );
    shell.run("sbatch -W -o out -e err job");
    assert_eq!([shell.read("out"), shell.read("inner")], ["137\n", "own\n"]);
    for limit in [13, 64] {
        let id =
            shell.run(&format!("sbatch --parsable --wrap 'ulimit -n {limit}; srun -O -n 99 true; true'"));
        assert_eq!(shell.wait(&id), 1);
    }
}

fn exclusive_jobs_have_a_node_each(shell: &Shell<'_>) {
    let submit = |flags: &str| {
        shell.run(&format!("sbatch --parsable -D /tmp -o /dev/null {flags} --wrap 'sleep 300'"))
    };
    let ids = ["--exclusive", "--exclusive", ""].map(submit);
    let states = || shell.run("squeue -h -S i -o '%t %N'").split_whitespace().collect::<Vec<_>>().join(" ");
    wait_until(shell.lab, "two nodes", || ["R n1 R n2 PD", "R n2 R n1 PD"].contains(&states().as_str()));
    shell.run(&format!("homing cancel {}", ids[0]));
    wait_until(shell.lab, "the third job", || job(shell.lab, &ids[2])["state"] == "running");
    let held = submit("--exclusive --hold");
    let resized = shell.start(&format!("homing update {held} --cpus 1")).finish(wait_timeout()).unwrap();
    assert!(String::from_utf8_lossy(&resized.stderr).contains("all cores of a node"), "{resized:?}");
    shell.run(&format!("homing cancel {held} {} {}", ids[1], ids[2]));
}

fn an_array_stops_after_its_failures(shell: &Shell<'_>) {
    let id = shell.submit(
        "--array 0-9%1 --max-fails 3 -- sh -c 'echo >>runs; [ $HOMING_TASK != 2 ] || idle third 1; exit 3'",
    );
    wait_until(shell.lab, "the failures in the note", || {
        shell.run("homing jobs").contains("2 of 10 finished, 2 failed")
    });
    shell.stop();
    assert_ne!(shell.wait(&id), 0);
    assert_eq!(shell.read("runs"), "\n\n\n");
}

fn make_is_parallel_on_request(shell: &Shell<'_>) {
    let show = "-- sh -c 'echo ${MAKEFLAGS-none}'";
    assert!(shell.run(&format!("homing run --cores 2 {show}")).starts_with("-j2"));
    assert_eq!(shell.run(&format!("homing run --cores 2 --no-makeflags {show}")), "none");
    shell.run(&format!("homing submit --wait --cpus 2 --parallel --stdout out {show}"));
    assert!(shell.read("out").starts_with("-j2"));
}

fn commands_wait_for_a_restart(shell: &Shell<'_>) {
    let node = shell.lab.node(1);
    signal::kill(node.agent_pid().unwrap(), libc::SIGTERM).unwrap();
    wait_until(shell.lab, "the agent's exit", || node.agent_pid().is_none());
    let (listing, submission) = (shell.start("squeue -h -n none"), shell.start("sbatch --wrap true"));
    wait_until(shell.lab, "both commands", || shell.run("sh -c 'pgrep -cx \"squeue|sbatch\"; true'") == "2");
    node.start_agent().unwrap();
    assert_eq!(succeeded(&listing.finish(wait_timeout()).unwrap()), "");
    assert!(succeeded(&submission.finish(wait_timeout()).unwrap()).starts_with("Submitted batch job"));
}

fn mpi_ranks_form_one_program() {
    let lab = cluster_with_links();
    let shell = Shell::new(&lab, "mpi");
    shell.write("ranks.c", RANKS);
    shell.run("sh -ec 'for kind in mpich openmpi; do mpicc.$kind -O2 -o $kind ranks.c; done'");
    // The host name of a lab's node has no address, so MPICH's launcher is given one.
    let mpich = "env UCX_TLS=tcp,self MPIR_CVAR_NOLOCAL=1";
    let open_mpi = "env PMIX_MCA_gds=hash mpirun.openmpi --oversubscribe --mca btl tcp,self --mca btl_tcp_if_include lo -n 2";
    for (launch, migrates) in [
        ("srun ./mpich".to_owned(), false),
        ("mpirun.mpich -localhost 127.0.0.1 -n 2 ./mpich".to_owned(), false),
        ("mpirun.openmpi --oversubscribe -n 2 ./openmpi".to_owned(), false),
        (format!("{mpich} srun --mpi=pmi2 ./mpich"), true),
        (format!("{mpich} mpirun.mpich -localhost 127.0.0.1 -n 2 ./mpich"), true),
        (format!("{open_mpi} ./openmpi"), true),
    ] {
        println!("check: {launch}");
        shell.run("rm -f stop 0.pid 1.pid result");
        let id = shell.run(&format!("sbatch --parsable -n 2 -o out --wrap '{launch}'"));
        let ranks = ["0", "1"].map(|rank| shell.pid(rank));
        for (rank, to) in [(0, "n2"), (1, "n2"), (0, "home"), (0, "n2")].into_iter().filter(|_| migrates) {
            if guest_of(&lab, ranks[rank]).as_deref().unwrap_or("home") != to {
                shell.migrate(ranks[rank], to);
            }
        }
        shell.stop();
        assert_eq!(
            (shell.wait(&id), shell.read("result")),
            (0, "2 ranks, 0 errors\n".into()),
            "{}",
            shell.read("out")
        );
    }
    let refused =
        shell.start("sbatch -W -n 2 -o out --wrap 'srun ./openmpi; true'").finish(wait_timeout()).unwrap();
    assert!(refused.code == 1 && shell.read("out").contains("mpirun"), "{}", shell.read("out"));
}

/// The ranks add numbers until the file `stop` exists. Each has to get the sum of all.
const RANKS: &str = r#"#include <mpi.h>
#include <stdio.h>
#include <unistd.h>
int main(int argc, char **argv) {
    int me, count;
    char name[32];
    long sums[3] = {0}, errors = 0;
    MPI_Init(&argc, &argv); MPI_Comm_rank(MPI_COMM_WORLD, &me); MPI_Comm_size(MPI_COMM_WORLD, &count);
    for (long round = 0; !sums[1]; round++) {
        long own[3] = {round * (me + 1), access("stop", F_OK) == 0, errors};
        MPI_Allreduce(own, sums, 3, MPI_LONG, MPI_SUM, MPI_COMM_WORLD);
        errors += sums[0] != round * count * (count + 1) / 2;
        if (round == 0) {
            sprintf(name, "%d.pid", me);
            FILE *file = fopen(name, "w"); fprintf(file, "%d\n", getpid()); fclose(file);
        }
        usleep(1000);
    }
    if (me == 0) fprintf(fopen("result", "a"), "%d ranks, %ld errors\n", count, sums[2]);
    return MPI_Finalize();
}
"#;
