//! Programs that are started while their shell is away, so that all their initialization runs at a guest. None may come
//! home.

use std::io::Write;

use cluster_tests::lab::{Backend, Lab, Program};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, home_return_reasons, migrate};

use super::jobs::BUILD_MPI_RING;
use super::{Job, VARIABLES, job_timeout, prepare};

pub(crate) const ALL: &[Job] = &[
    Job::new(
        "started_away_numpy_scipy_pandas",
        &["python:pandas", "python:scipy"],
        r#"python3 -c '
import numpy, pandas, scipy.linalg
a = numpy.arange(90000.0).reshape(300, 300) % 7 + numpy.eye(300)
print((a @ a).sum(), round(scipy.linalg.norm(a), 6), pandas.DataFrame(a).describe().shape)'"#,
    ),
    Job {
        prepare: r#"cat > sum.py <<'END'
import dask.array, dask.distributed
if __name__ == "__main__":
    with dask.distributed.Client(n_workers=2, threads_per_worker=1, dashboard_address=None):
        print(dask.array.ones((500, 500), chunks=100).sum().compute())
END"#,
        ..Job::new("started_away_dask", &["python:distributed", "python:numpy"], "python3 sum.py")
    },
    Job {
        prepare: r#"cat > rows.py <<'END'
import joblib, numpy
def row(array, index):
    return type(array).__name__, array[index].sum()
array = numpy.arange(1000000.0).reshape(10, -1)
for folder in "/dev/shm", "/tmp/job":
    print(joblib.Parallel(2, temp_folder=folder)(joblib.delayed(row)(array, index) for index in range(10)))
END"#,
        ..Job::new("started_away_joblib_with_an_array", &["python:joblib", "python:numpy"], "python3 rows.py")
    },
    Job {
        prepare: BUILD_MPI_RING,
        ..Job::new(
            "started_away_mpirun_over_tcp",
            &["mpirun", "mpicc"],
            "PMIX_MCA_gds=hash mpirun --oversubscribe --mca shmem mmap --mca rtc ^hwloc \
                --mca btl tcp,self --mca btl_tcp_if_include lo -n 2 ./ring 1",
        )
    },
    Job {
        prepare: r#"cat > A.java <<'END'
import java.net.NetworkInterface;
public class A {
  public static void main(String[] args) throws Exception {
    for (NetworkInterface one : java.util.Collections.list(NetworkInterface.getNetworkInterfaces()))
      System.out.println(one + " " + one.getMTU() + " " + one.isUp() + " " + one.getInterfaceAddresses()); } }
END
javac A.java"#,
        ..Job::new(
            "started_away_lists_of_interfaces",
            &["java", "javac", "ip", "ifconfig", "python:psutil"],
            r"
set -e -o pipefail
java A; ip -brief address; ifconfig -a | grep -v packets
python3 -c 'import psutil, socket; print(socket.if_nameindex(), psutil.net_if_addrs(), psutil.net_if_stats())'",
        )
    },
];

pub(crate) fn assert_stays_away(backend: Backend, job: &Job) {
    let lab = cluster(backend, 2);
    prepare(&lab, job);
    let native = run(&lab, job, false);
    assert!(!native.is_empty(), "the native run printed nothing");
    assert_eq!(run(&lab, job, true), native);
    assert_eq!(home_return_reasons(&lab), [""; 0]);
}

fn run(lab: &Lab, job: &Job, is_away: bool) -> String {
    let script = format!("cd /tmp/job && export {VARIABLES} && echo && read || exit 99\n{}", job.run);
    let mut running = lab.node(1).exec(&Program::new("bash").args(&["-c", &script])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    if is_away {
        migrate(lab, running.pid(), "n2");
    }
    writeln!(running.stdin().unwrap()).unwrap();
    let finished = running.finish(job_timeout()).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    finished.text().trim().to_owned()
}
