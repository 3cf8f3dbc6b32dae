use super::*;

#[test]
fn a_restarted_agent_knows_the_living() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("care.json");
    let own = proc::process(std::process::id()).unwrap();
    let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    let mut care = Care::load(file.clone()).unwrap();
    care.take(&own);
    care.take(&proc::process(sleeper.id()).unwrap());
    care.moved(own.pid, 12);
    assert_eq!(Care::load(file.clone()).unwrap().pids().len(), 2);
    sleeper.kill().unwrap();
    sleeper.wait().unwrap();
    let again = Care::load(file).unwrap();
    assert_eq!(again.pids(), [own.pid]);
    assert_eq!(again.get(own.pid).unwrap().last_pause_us, Some(12));
    assert_eq!(again.get(own.pid).unwrap().moves, 1);
    assert_eq!(again.get(own.pid).unwrap().command_line, proc::command_line(&own));
}

#[test]
fn who_has_rested_for_long_is_seen_to_become_another_program() {
    use std::process::{Command, Stdio};

    let dir = tempfile::tempdir().unwrap();
    let mut care = Care::load(dir.path().join("care.json")).unwrap();
    let mut command = Command::new("sh");
    let mut shell = command.args(["-c", "read x; exec sleep 60"]).stdin(Stdio::piped()).spawn().unwrap();
    let pid = shell.id();
    care.take(&proc::process(pid).unwrap());
    let rests = |care: &Care| care.seen(pid).is_some_and(|seen| !seen.is_news());
    while !rests(&care) {
        care.look();
    }
    (0..4 * LOOKS_IN_FULL).for_each(|_| care.look());
    assert!(rests(&care));
    drop(shell.stdin.take());
    while care.seen(pid).unwrap().process.comm != "sleep" {
        care.look();
    }
    shell.kill().unwrap();
    shell.wait().unwrap();
    (0..2).for_each(|_| care.look());
    assert!(care.pids().is_empty());
}

#[test]
fn a_reused_pid_is_another_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut care = Care::load(dir.path().join("care.json")).unwrap();
    let own = proc::process(std::process::id()).unwrap();
    care.take(&own);
    care.moved(own.pid, 12);
    care.take(&Process { start_ticks: own.start_ticks + 1, ..own.clone() });
    assert_eq!(care.get(own.pid).unwrap().moves, 0);
    care.look();
    assert_eq!(care.get(own.pid), None);
}

#[test]
fn a_user_at_the_limit_leaves_room_for_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut care = Care::load(dir.path().join("care.json")).unwrap();
    let own = proc::process(std::process::id()).unwrap();
    let mut manage =
        |pid, uid| care.take_descendant(&Process { pid, uids: [uid; 3], ..own.clone() }, Mark::new(1, 1));
    assert_eq!((0..2000).filter(|number| manage(5_000_000 + number, 1000)).count(), PER_USER_MAX);
    assert!(manage(6_000_000, 1001));
    assert_eq!(care.full_users().collect::<Vec<_>>(), [1000]);
}

#[test]
fn a_node_manages_at_most_16384_processes() {
    let dir = tempfile::tempdir().unwrap();
    let mut care = Care::load(dir.path().join("care.json")).unwrap();
    let own = proc::process(std::process::id()).unwrap();
    let manage = |number: &u32| {
        let process = Process { pid: 5_000_000 + number, uids: [1000 + number % 100; 3], ..own.clone() };
        care.take_descendant(&process, Mark::new(1, 1))
    };
    assert_eq!((0..16_385).filter(manage).count(), 16_384);
    assert!(matches!(care.reached_limit(2000), Some(Limit::Node)));
}
