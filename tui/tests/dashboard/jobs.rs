//! Tests of the Jobs view: actions on whole tasks, keys typed ahead, failures and logs.

use crate::common::Dashboard;
use protocol::view::{Process, ProcessDetails};
use tui::{Event, Key, Request};

#[test]
fn a_task_is_ranked_by_its_busiest_process_and_unpinned_as_a_whole() {
    let mut dashboard = Dashboard::new();
    let shell = dashboard.sample.view.processes[0].clone();
    let lineage =
        Some(ProcessDetails { job: Some("88_31".into()), pinned: true, ..ProcessDetails::default() });
    let worker = Process { pid: 4411, lineage, ..shell.clone() };
    dashboard.change_view(|view| {
        view.processes[0].cpu_percent = Some(0.0);
        view.processes.push(worker.clone());
    });
    assert_eq!(dashboard.press("2⏎↓m"), Some(Request::MoveOptions { process: worker.id() }));
    assert_eq!(dashboard.press("b⏎"), Some(Request::MoveJob { job: "88_31".into(), node: "bravo".into() }));
    let processes = vec![shell.id(), worker.id()];
    assert_eq!(dashboard.press("py"), Some(Request::UnpinJob { job: "88_31".into(), processes }));

    dashboard.press("p");
    dashboard.change_view(|view| view.processes.last_mut().unwrap().user = "bob".into());
    let processes = vec![shell.id()];
    assert_eq!(dashboard.press("y"), Some(Request::UnpinJob { job: "88_31".into(), processes }));
}

#[test]
fn keys_typed_before_the_tasks_arrive_do_not_reach_another_job() {
    let mut dashboard = Dashboard::new();
    for key in [Key::Char('2'), Key::Enter, Key::Down, Key::Char('c')] {
        assert_eq!(dashboard.send(Event::Key(key)), None);
    }
    dashboard.assert_line(&["`c` was ignored"]);
    dashboard.feed();
    dashboard.assert_selected("88_31");
}

#[test]
fn a_running_array_with_a_failed_task_counts_as_failed_in_filters() {
    for filter in ["failed", "running"] {
        let mut dashboard = Dashboard::new();
        dashboard.press(&format!("2/state={filter}⏎"));
        dashboard.assert_line(&["Jobs 1 of 4"]);
        dashboard.assert_selected("render");
    }
}

#[test]
fn failures_share_one_alarm_which_stays_dismissed_until_the_next() {
    let mut dashboard = Dashboard::new();
    dashboard.sample.jobs[0].state = "failed".into();
    dashboard.feed();
    dashboard.assert_line(&["! 2 of your jobs have failures"]);
    dashboard.press("a");
    dashboard.feed();
    dashboard.assert_absent("your job");
    dashboard.sample.jobs[1].failed = 2;
    dashboard.feed();
    dashboard.assert_line(&["! your job 88: 2 tasks failed"]);
}

#[test]
fn a_log_line_that_is_taller_than_the_screen_is_shown() {
    let mut dashboard = Dashboard::new();
    dashboard.sample.stdout = format!("first\n{}\nlast\n", "漢".repeat(3_000));
    dashboard.press("2⏎↓l");
    dashboard.assert_line(&["漢漢"]);
    dashboard.assert_line(&["last"]);
    dashboard.press("g");
    dashboard.assert_line(&["first"]);
}

#[test]
fn a_column_returns_when_there_is_room_again() {
    let mut dashboard = Dashboard::new();
    dashboard.press("2");
    dashboard.assert_line(&["JOB", "RAN"]);
    let name = dashboard.sample.jobs[0].name.replace("a-rather-long-name".into());
    dashboard.feed();
    dashboard.assert_absent("RAN");
    dashboard.sample.jobs[0].name = name;
    dashboard.feed();
    dashboard.assert_line(&["JOB", "RAN"]);
}

#[test]
fn a_search_in_a_log_takes_the_keys_and_visits_each_match() {
    let mut dashboard = Dashboard::new();
    let line = |number| format!("{} {number}\n", if number % 40 == 5 { "Header" } else { "row" });
    dashboard.sample.stdout = (0..100).map(line).collect();
    dashboard.press("2⏎↓lg/head⏎");
    dashboard.assert_line(&["! your job 88"]);
    for (keys, found, status) in
        [("", "Header 5", "1 of 3"), ("n", "Header 45", "2 of 3"), ("NN", "Header 85", "3 of 3")]
    {
        dashboard.press(keys);
        dashboard.assert_line(&[found]);
        dashboard.assert_line(&["Log of 88_31", "/head", status]);
    }
    dashboard.press("/HEAD");
    dashboard.assert_line(&["/HEAD, not found"]);
    dashboard.press("⎋");
    dashboard.assert_line(&["/head, match 3 of 3"]);
    dashboard.press("⎋");
    dashboard.assert_absent("/head");
    dashboard.assert_line(&["Header 85"]);
}

#[test]
fn a_wide_terminal_gives_the_log_and_the_reasons_room() {
    let mut dashboard = Dashboard::new();
    (dashboard.size, dashboard.sample.stdout) = ((160, 45), "x".repeat(100));
    dashboard.press("2⏎↓");
    dashboard.assert_line(&[&"x".repeat(100)]);
    dashboard.assert_line(&["90", "fit", "no node has 40G of memory free; alpha has the most, 11G"]);
}

#[test]
fn a_running_task_shows_its_time_to_the_limit_its_gain_and_its_coverage() {
    let mut dashboard = Dashboard::new();
    dashboard.size = (160, 45);
    let task = &mut dashboard.sample.tasks[2];
    let ran_ms = dashboard.sample.view.taken_at_unix_ms - task.started_unix_ms.unwrap();
    (task.time_limit_ms, task.suspended_ms) = (Some(ran_ms + 17 * 60_000), 60_000);
    dashboard.press("2⏎");
    dashboard.assert_line(&["Jobs 4 "]);
    dashboard.assert_line(&["88_31", "18m", "2.5x", "80%"]);
    dashboard.press("3");
    dashboard.assert_line(&["alpha/4410", "2.5x"]);
}

#[test]
fn a_job_of_the_first_view_leads_to_the_jobs_view() {
    let mut dashboard = Dashboard::new();
    dashboard.press("⇤↓⏎");
    dashboard.assert_line(&["[2 Jobs]"]);
    dashboard.assert_selected("report");
}
