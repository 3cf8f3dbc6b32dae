//! Servers whose clients run outside the cluster and check every reply.

mod http;
mod redis;

use std::time::Duration;

use cluster_tests::check::{Load, Scenario};
use cluster_tests::lab::{LabNode, Program, Work};
use cluster_tests::programs::nginx_configuration;

use super::{RunLength, Workload, inputs};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload { name: "redis", needs: &["redis-server", "redis-benchmark"], code: 0, scenario: redis },
    Workload { name: "nginx", needs: &["nginx"], code: 0, scenario: nginx },
    Workload { name: "python_http_server", needs: &["python3"], code: 0, scenario: python },
];

fn redis(_: &LabNode, length: RunLength) -> Scenario {
    let settings = "--protected-mode no --logfile /tmp/redis.log --dir /tmp --dbfilename journey.rdb";
    let program = Program::new("redis-server").args(&settings.split(' ').collect::<Vec<_>>());
    let load = Load {
        port: redis::PORT,
        clients: vec![redis::run_cli_client, redis::run_cli_client, redis::run_benchmark_client],
        min_duration: load_duration(length),
        stop_signal: "TERM",
        final_check: redis::check_saved_database,
    };
    Scenario { load: Some(load), work: Work::Waits, ..Scenario::new(program) }
}

/// Runs nginx with a master and two workers, which share memory.
fn nginx(_: &LabNode, length: RunLength) -> Scenario {
    let settings = "daemon off; worker_processes 2;";
    let program = Program::new("nginx").args(&["-e", "stderr", "-c", "/tmp/nginx.conf", "-g", settings]);
    let load = Load {
        port: http::PORT,
        clients: vec![
            http::run_keep_alive_client,
            http::run_keep_alive_client,
            http::run_reconnecting_client,
        ],
        min_duration: load_duration(length),
        stop_signal: "QUIT",
        final_check: http::check_nginx_log,
    };
    let mut files = http::files();
    files.push(("/tmp/nginx.conf".into(), nginx_configuration(http::NGINX_HTTP).into()));
    files.push((http::NGINX_LOG.into(), Vec::new()));
    Scenario { files, load: Some(load), work: Work::Waits, ..Scenario::new(program) }
}

fn python(_: &LabNode, length: RunLength) -> Scenario {
    let serve =
        format!("exec python3 -u -m http.server {} --directory /tmp 2>{}", http::PORT, http::PYTHON_LOG);
    let load = Load {
        port: http::PORT,
        clients: vec![http::run_reconnecting_client, http::run_reconnecting_client],
        min_duration: load_duration(length),
        stop_signal: "INT",
        final_check: http::check_python_log,
    };
    let mut files = http::files();
    files.push((http::PYTHON_LOG.into(), Vec::new()));
    let program = Program::new("sh").args(&["-c", &serve]);
    Scenario { files, load: Some(load), work: Work::Waits, ..Scenario::new(program) }
}

fn load_duration(length: RunLength) -> Duration {
    length.select(Duration::from_secs(1), Duration::from_secs(20))
}
