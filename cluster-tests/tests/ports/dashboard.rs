//! Tests of `homing top` in tmux, as an ordinary user on a node that is not the home of what the user acts on.

mod picture;
mod scene;
mod svg;

use cluster_tests::screen::{Frame, Screen};
use cluster_tests::support::{by_tier, location_and_state, wait_for};
use serde_json::Value;

use self::scene::{FAILURE, Scene};
use crate::ports::helpers::output;

pub(crate) use self::picture::write_readme_picture;

pub(crate) fn shows_and_controls_a_cluster() {
    let scene = Scene::start();
    let screen = Screen::on_node(scene.lab.node(3));
    screen.type_line("/tmp/homing top");
    screen.wait_for("the first frame", |frame| frame.has(&["nodes 4/4"]));
    let sizes = [(80, 24, "n2"), (120, 35, "n4"), (200, 50, "n3")];
    for (columns, rows, destination) in sizes.into_iter().take(by_tier(1, 3, 3)) {
        screen.resize(columns, rows);
        screen.press("1");
        screen.wait_for("the Cluster view", |frame| {
            frame.is_dashboard_of_size(columns, rows) && shows_cluster(frame, &scene)
        });
        screen.press("4");
        screen.wait_for("the Flows view", shows_flows);
        find_failed_task(&screen, &scene);
        read_log_and_cancel(&screen, &scene, &format!("solve{columns}"));
        move_process(&screen, &scene, destination);
        screen.click("5 Events");
        let moved = format!("{} python3: moved n", scene.simulation.pid());
        screen.wait_for("the Events view", |frame| {
            frame.has(&["[5 Events]"]) && frame.has(&[&moved, &format!("-> {destination}")])
        });
    }
}

fn shows_cluster(frame: &Frame, scene: &Scene) -> bool {
    frame.has(&["[1 Cluster]", "worker@n3"])
        && frame.has(&[&format!("! your job {}: 1 task failed", scene.array)])
        && scene.lab.nodes().iter().all(|node| frame.has_row(&[node.name(), "ok"]))
        && has_flow(frame, &scene::PIPELINE)
}

fn shows_flows(frame: &Frame) -> bool {
    frame.has(&["[4 Flows]"])
        && has_flow(frame, &scene::PIPELINE)
        && has_flow(frame, &["redis-server @n2 n2/worker/cache, 2 clients, ", ""])
        && has_flow(frame, &["<--", "-- redis-cli @n1"])
        && frame.has(&["<..local.. redis-cli @n2"])
        && has_flow(frame, &["redis-cli @n3 <==", "==> redis-server @n2"])
}

/// Returns whether a line has these texts with a rate above zero between each two. The arrows' shafts around a rate
/// may be left out of the texts.
fn has_flow(frame: &Frame, texts: &[&str]) -> bool {
    let shows_flow = |line: &str| {
        let mut rest = line.split_once(texts[0])?.1;
        for text in &texts[1..] {
            let (rate, after) = rest.trim_start_matches(['=', '-']).split_once("/s")?;
            rate.strip_suffix(['B', 'K', 'M'])?.parse::<f32>().ok().filter(|&rate| rate > 0.0)?;
            rest = after
                .strip_prefix(text)
                .or_else(|| after.trim_start_matches(['=', '-']).strip_prefix(text))?;
        }
        Some(())
    };
    frame.lines.iter().any(|line| shows_flow(line).is_some())
}

fn find_failed_task(screen: &Screen<'_>, scene: &Scene) {
    let task = format!("{}_2", scene.array);
    screen.press("2");
    screen.wait_for("the Jobs view", |frame| frame.has(&["[2 Jobs]"]) && frame.has(&["render", "1 failed"]));
    screen.press("n");
    screen.wait_for("the failed task and its log", |frame| {
        is_selected(frame, &task)
            && frame.has(&[&format!("Log of {task}"), "FAILED"])
            && frame.has(&[FAILURE])
    });
    assert_eq!(job_state(scene, &scene.array, &task), "failed");
    screen.press("Escape");
    screen.wait_for("the folded array", |frame| is_selected(frame, &scene.array));
}

fn read_log_and_cancel(screen: &Screen<'_>, scene: &Scene, name: &str) {
    // The shell expands the line, so that it appears in the log but not in the job's command.
    let script = "echo residual $((6 * 7)) in job $HOMING_JOB; exec sleep 1000";
    let job = scene.submit(&format!("--name {name} -- sh -c '{script}'"));
    let printed = format!("residual 42 in job {job}");
    screen.type_line(&format!("/{name}"));
    screen.wait_for("the filtered jobs", |frame| is_selected(frame, &job) && frame.has(&[name, "running"]));
    screen.press("l");
    screen.wait_for("the whole log", |frame| {
        !frame.has(&["─ Jobs"]) && frame.has(&[&format!("Log of {job}")]) && frame.has(&[&printed])
    });
    assert_eq!(output(scene.lab.node(3), &format!("homing logs {job} 2>/dev/null")), printed);

    screen.press("2");
    screen.press("c");
    let question = format!("Cancel job {job} ({name}) of worker?");
    screen.wait_for("the confirmation", |frame| frame.has(&[&question]));
    assert_eq!(job_state(scene, &job, &job), "running");
    // A new confirmation ignores keys for a moment.
    screen.wait_for("the cancelled job", |frame| {
        if frame.has(&[&question]) {
            screen.press("y");
        }
        frame.has(&[name, "cancelled"])
    });
    wait_for("the job to be cancelled", || job_state(scene, &job, &job) == "cancelled");
    clear_filter(screen, name);
}

fn move_process(screen: &Screen<'_>, scene: &Scene, destination: &str) {
    let pid = scene.simulation.pid();
    let (process, filter) = (format!("n1/{pid}"), format!("home=n1 pid={pid}"));
    screen.press("3");
    screen.type_line(&format!("/{filter}"));
    screen.wait_for("the filtered programs", |frame| frame.has(&[&filter]) && is_selected(frame, &process));
    screen.press("m");
    let menu = screen.wait_for("the ranking of nodes", |frame| menu_letter(frame, destination).is_some());
    screen.press(menu_letter(&menu, destination).unwrap());
    let command = format!("homing move {process} {destination}");
    screen.wait_for("the chosen node", |frame| frame.has(&["same as", &command]));
    screen.press("Enter");
    let expected = Some((destination.to_owned(), "away".to_owned()));
    wait_for("the process to migrate", || location_and_state(&scene.lab, pid) == expected);
    screen.wait_for("the migrated process", |frame| {
        frame.has(&[&format!("> {process} "), &format!(" {destination} "), " away "])
    });
    clear_filter(screen, &filter);
}

fn clear_filter(screen: &Screen<'_>, filter: &str) {
    screen.press("Escape");
    screen.wait_for("the table without its filter", |frame| !frame.has(&[&format!("/{filter}")]));
}

/// Returns whether the selected row starts with this ID.
fn is_selected(frame: &Frame, id: &str) -> bool {
    let mut selected = frame.lines.iter().filter_map(|line| line.strip_prefix('>'));
    selected.any(|row| row.trim_start_matches([' ', '├', '└']).split(' ').next() == Some(id))
}

/// Returns the key that selects a node in the menu, whose rows look like `│ > a n2  ...`.
fn menu_letter<'a>(frame: &'a Frame, node: &str) -> Option<&'a str> {
    frame.lines.iter().flat_map(|line| line.split('│').skip(1)).find_map(|row| {
        let mut words = row.trim_start_matches([' ', '>']).split(' ');
        let letter = words.next().filter(|word| word.len() == 1)?;
        (words.next() == Some(node)).then_some(letter)
    })
}

/// Returns the state of a job or of one of its tasks, as the command line reports it.
fn job_state(scene: &Scene, job: &str, id: &str) -> String {
    let listed = output(scene.lab.node(1), &format!("homing jobs --all --json {job}"));
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let row = listed["jobs"].as_array().unwrap().iter().find(|row| row["id"] == id);
    row.and_then(|row| row["state"].as_str()).unwrap_or_else(|| panic!("no {id} in {listed}")).to_owned()
}
