//! Tests of how the agent handles misbehaving wardens, which are simulated by shell scripts.

use std::os::unix::fs::PermissionsExt;

use migration::cpu::CpuFeatures;
use protocol::control::ResourceNeeds;
use transport::{Epoch, KeyHash};

use super::*;
use crate::warden_client::fetch_status;
use machine::exit::error_chain;

/// Returns a supervisor that runs `script` in place of a warden.
fn supervisor_with_script(dir: &Path, script: &str) -> WardenSupervisor {
    let program = dir.join("homing");
    fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    WardenSupervisor {
        homing_exe: program,
        sockets_dir: dir.to_owned(),
        sockets_dir_listing: DirListing::default(),
        advertised_ip: std::net::IpAddr::from([127, 0, 0, 1]).into(),
        wildcard_ip: None,
        external_ip: None,
        udp_ports: "1-2".parse().unwrap(),
        udp_port_quota: UdpPortQuota::new(&"1-100".parse().unwrap()),
        node_name: "alpha".into(),
        node_id: NodeId([1; 32]),
        allow_root: false,
        has_file_cache: true,
        recovery_dir: None,
        runs_fail_fast: false,
        lease_s: 120,
        withheld_resources: WithheldResources::default(),
        family_memory_limit: 1 << 30,
        self_test: SelfTestStatus::default(),
        home_warden_locks: Default::default(),
        spawn_lock: RwLock::new(()),
    }
}

fn offer() -> Offer {
    let process = ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 5 };
    let needs = ResourceNeeds {
        memory_bytes: 0,
        processes: 1,
        threads: 1,
        uid: 1000,
        nice: 0,
        cpu: CpuFeatures::default(),
    };
    let (home_name, command) = ("alpha".into(), "sim".into());
    Offer { process, home_name, command, epoch: Epoch(1), home_key: KeyHash([2; 32]), needs }
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

#[tokio::test]
async fn error_includes_last_log_line_of_exited_warden() {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = supervisor_with_script(dir.path(), "echo first >&2; echo no memory >&2; exit 1");
    let error = supervisor.connect_home_warden(7, 5, deadline()).await.unwrap_err();
    assert_eq!(error_chain(&error), "the warden exited: no memory");
    let error = supervisor.start_guest_warden(&offer(), deadline()).await.unwrap_err();
    assert_eq!(error_chain(&error), "the warden exited: no memory");
    assert_eq!(
        fs::read_dir(dir.path()).unwrap().count(),
        1,
        "only the script should remain in the directory"
    );
}

#[tokio::test]
async fn hung_warden_is_killed_at_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = supervisor_with_script(dir.path(), "echo $$ >$0.pid; exec sleep 100");
    let short_deadline = || Instant::now() + Duration::from_millis(300);
    // This blocks the runtime, so that the warden cannot be killed before it has written its PID.
    let read_pid = async {
        let deadline = deadline();
        loop {
            let pid = fs::read_to_string(dir.path().join("homing.pid")).unwrap_or_default();
            if pid.ends_with('\n') {
                break pid;
            }
            assert!(Instant::now() < deadline, "the warden never started");
            std::thread::sleep(Duration::from_millis(5));
        }
    };
    let offer = offer();
    let (started, pid) = tokio::join!(supervisor.start_guest_warden(&offer, short_deadline()), read_pid);
    assert!(matches!(started, Err(WardenError::Timeout)));
    assert!(!Path::new("/proc").join(pid.trim()).exists(), "the hung warden should have been killed");
    assert!(matches!(
        supervisor.connect_home_warden(7, 5, short_deadline()).await,
        Err(WardenError::Timeout)
    ));
    assert!(supervisor.sockets().is_empty());
}

#[tokio::test]
async fn stale_socket_reports_warden_gone() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("home-7-5.sock");
    assert!(matches!(fetch_status(&socket).await, Err(WardenError::Gone)));
    drop(tokio::net::UnixListener::bind(&socket).unwrap());
    assert!(matches!(fetch_status(&socket).await, Err(WardenError::Gone)));
    assert_eq!(supervisor_with_script(dir.path(), "").sockets(), std::slice::from_ref(&socket));
    remove_stale_files(&socket);
    assert!(!socket.exists());
}

#[tokio::test]
async fn warden_that_exits_as_idle_is_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let script = "[ -e $0.once ] && { echo again >&2; exit 1; }; touch $0.once; exit 0";
    let error =
        supervisor_with_script(dir.path(), script).connect_home_warden(7, 5, deadline()).await.unwrap_err();
    assert_eq!(error_chain(&error), "the warden exited: again");
}

#[tokio::test]
async fn stale_socket_is_kept_while_a_warden_is_starting() {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = supervisor_with_script(dir.path(), "");
    let socket = supervisor.home_socket(7, 5);
    drop(tokio::net::UnixListener::bind(&socket).unwrap());
    let spawn_guard = supervisor.spawn_lock.read().await;
    supervisor.remove_dead_warden_files(&socket);
    assert!(socket.exists(), "the socket may already belong to the new warden");
    drop(spawn_guard);
    supervisor.remove_dead_warden_files(&socket);
    assert!(!socket.exists());
}

#[tokio::test]
async fn abandoned_guest_warden_does_not_block_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = supervisor_with_script(dir.path(), "");
    let first = supervisor.guest_warden_socket(offer().process, 3);
    let listener = tokio::net::UnixListener::bind(&first).unwrap();
    let second = supervisor.guest_warden_socket(offer().process, 3);
    assert!(second != first && supervisor.family_warden_sockets(offer().process).contains(&first));
    drop(listener);
    assert_eq!(supervisor.guest_warden_socket(offer().process, 3), first);
}

#[tokio::test]
async fn status_request_to_unresponsive_warden_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("home-7-5.sock");
    let _listener = tokio::net::UnixListener::bind(&socket).unwrap();
    assert!(matches!(fetch_status(&socket).await, Err(WardenError::Timeout)));
}

#[test]
fn loss_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let supervisor = supervisor_with_script(dir.path(), "");
    fs::write(dir.path().join("home-25-777.lost"), "no sign of life").unwrap();
    fs::write(dir.path().join("home-26-778.sock"), "").unwrap();
    assert_eq!(
        supervisor.take_lost_families(),
        [(25, wardens::LossRecord { reason: "no sign of life".into(), owner: None })]
    );
    assert_eq!(supervisor.take_lost_families(), []);
}
