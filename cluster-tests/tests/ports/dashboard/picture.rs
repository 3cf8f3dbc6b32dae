//! Renders the README's picture of the dashboard from a real run.

use std::time::Duration;
use std::{fs, thread};

use cluster_tests::lab::User;
use cluster_tests::screen::Screen;

use super::scene::Scene;
use super::{shows_cluster, svg};
use crate::ports::helpers::{await_output, finish, move_to, source_path, start, start_as};

pub(crate) fn write_readme_picture() {
    let scene = Scene::start();
    let screen = Screen::on_node(scene.lab.node(3));
    screen.resize(COLUMNS, ROWS);
    screen.type_line("NO_COLOR= COLORFGBG='15;0' /tmp/homing top");
    let sweep =
        "cd /tmp; homing submit --name sweep --array 0-23%2 --home any -- python3 simulate.py --load 0.5";
    let (code, text) = finish(start_as(User::Colleague, scene.lab.node(2), sweep));
    assert_eq!(code, 0, "{text}");
    let home = scene.lab.node(1);
    let busy = start(home, "cd /tmp; exec homing run -- python3 simulate.py --load 0.4");
    await_output(&busy, "ready");
    for (program, node) in [(&busy, "n3"), (&scene.simulation, "n2"), (&busy, "n4")] {
        thread::sleep(HISTORY_STEP);
        move_to(home, program, node);
    }
    thread::sleep(HISTORY_STEP);
    screen.wait_for("the picture", |frame| {
        frame.is_dashboard_of_size(COLUMNS, ROWS)
            && shows_cluster(frame, &scene)
            && frame.has(&["moved, paused"])
            && frame.has(&["python3", "colleague"])
    });
    let picture = svg::render(&screen.coloured_text(), COLUMNS, ROWS);
    fs::write(source_path("docs/images/dashboard.svg"), picture).unwrap();
}

const COLUMNS: usize = 110;
const ROWS: usize = 32;

/// How long each placement lasts, so that the graphs have a history to show.
const HISTORY_STEP: Duration = Duration::from_secs(8);
