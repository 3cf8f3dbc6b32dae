//! Load balancing never shows a program the number of a CPU that it could not run on at home.

use cluster_tests::lab::Backend;
use cluster_tests::programs::WorkerProgram;

use crate::workers::observe::{guest_of, homing_output, wait_until};
use crate::workers::programs;
use crate::workers::shell::{ONE_CORE, Shell, cluster};

pub(crate) fn a_program_sees_only_its_own_cpus(_: Backend) {
    let lab = cluster(2, ONE_CORE);
    programs::install_compiled(lab.node(1), WorkerProgram::PerCpu);
    let start_three = |shell: &Shell<'_>, command: &str| {
        shell.write("worker", &format!("exec {command}"));
        let run = shell.start("homing run -- sh -c 'seq 3 | xargs -P3 -n1 sh worker'");
        (run, ["1", "2", "3"].map(|name| shell.pid(name)))
    };
    let wait_for_departure = |workers: [u32; 3]| {
        wait_until(&lab, "a worker to leave", || workers.iter().any(|&pid| guest_of(&lab, pid).is_some()));
    };
    let wait_for_event =
        |text: &str| wait_until(&lab, text, || homing_output(&lab, &["events"]).contains(text));

    let shell = Shell::new(&lab, "binds-at-a-guest");
    let (run, workers) = start_three(&shell, "per_cpu $1 bind");
    wait_for_departure(workers);
    shell.finish(run);
    wait_for_event("for sched_setaffinity");
    shell.wait_for_empty_guests();

    let shell = Shell::new(&lab, "bound-at-home");
    let (run, _) = start_three(&shell, "taskset -c 0 per_cpu $1");
    wait_for_event("it has bound a thread to one CPU");
    shell.finish(run);

    lab.node(1).write_file("/tmp/online", b"0\n").unwrap();
    lab.node(1).run(&["mount", "--bind", "/tmp/online", "/sys/devices/system/cpu/online"]).unwrap();
    let shell = Shell::new(&lab, "smaller-home");
    let (run, _) = start_three(&shell, "taskset -c 0 per_cpu $1");
    wait_for_event("the target has more CPUs than home");
    shell.finish(run);

    let shell = Shell::new(&lab, "started-at-a-larger-guest");
    let script = "echo $$ >$0.pid; until [ -e go ]; do i=0; while [ $((i += 1)) -lt 99999 ]; do :; done; done; \
                  exec per_cpu started-$0";
    let (run, workers) = start_three(&shell, &format!("taskset -c 0 sh -c '{script}' $1"));
    wait_for_departure(workers);
    shell.write("go", "");
    for name in ["started-1", "started-2", "started-3"] {
        shell.pid(name);
    }
    shell.wait_for_empty_guests();
    shell.finish(run);
}
