//! The dashboard showing the demo, in a real terminal that is resized during the test.

use cluster_tests::lab;
use cluster_tests::screen::{Frame, Screen};

use crate::dev::support::DevEnv;

pub(crate) fn the_dashboard_shows_the_demo() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3", "--demo", "--for", "10m"]);
    let interface = dev_env.interface();
    dev.wait_for(": moved n1 -> ");
    let screen = open_screen(&dev_env);
    let [before, after] = ["before", "after"].map(|name| dev_env.directory().join(name));
    let top = format!("{} top", lab::homing().unwrap().display());
    screen.type_line(&format!(
        "stty -g >{}; {top}; stty -g >{}; echo it is over",
        before.display(),
        after.display()
    ));
    for (columns, rows) in [(80, 24), (160, 50), (80, 24), (160, 50), (100, 30)] {
        screen.resize(columns, rows);
        screen.wait_for("the nodes and workers of the demo", |frame| {
            frame.is_dashboard_of_size(columns, rows)
                && frame.has_row(&["dev", "nodes", "3/3"])
                && ["n1", "n2", "n3"].into_iter().all(|name| frame.has_row(&[name, "ok"]))
                && frame.has(&["perl primes"])
        });
    }
    screen.press("4");
    screen.wait_for("the forwarded calls of the demo", shows_calls);
    // A filter unfolds routine events.
    screen.press("5");
    screen.type_line("/moved");
    let frame = screen.wait_for("a migration event", |frame| frame.has(&[" perl: moved n"]));
    // An event line names its process only once.
    let mut events = frame.lines.iter().filter(|line| line.contains(" perl: moved n"));
    assert!(events.all(|event| event.matches("perl").count() == 1));
    assert_eq!(screen.state("#{alternate_on} #{cursor_flag}"), "1 0");

    screen.press("q");
    screen.wait_for("the shell", |frame| frame.lines.iter().any(|line| line == "it is over"));
    assert_eq!(screen.state("#{alternate_on} #{cursor_flag} #{mouse_any_flag} #{keypad_flag}"), "0 1 0 0");
    let modes = [before, after].map(|file| std::fs::read_to_string(file).unwrap());
    assert_eq!(modes[0], modes[1], "the terminal modes should be restored");
    drop(screen);
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    dev_env.assert_nothing_left(&interface);
}

/// The output must come after the dashboard has left the alternate screen, or it would vanish with it.
pub(crate) fn q_ends_the_demo_with_its_output() {
    let dev_env = DevEnv::new();
    let screen = open_screen(&dev_env);
    screen.resize(160, 50);
    let homing = lab::homing().unwrap();
    screen.type_line(&format!("{} dev --nodes 3 --demo --for 10m; echo status $?", homing.display()));
    screen.wait_for("the dashboard", |frame| frame.has(&["nodes 3/3"]));
    let interface = dev_env.interface();
    screen.press("q");
    let frame = screen
        .wait_for("the exit status of the demo", |frame| frame.lines.iter().any(|line| line == "status 0"));
    assert!(frame.has(&[" ranges, the largest is "]) && frame.has(&["as a sieve confirms"]));
    dev_env.assert_nothing_left(&interface);
}

/// Returns whether the table of traffic has a rate of calls that a guest forwards to n1.
fn shows_calls(frame: &Frame) -> bool {
    frame.lines.iter().any(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        matches!(words[..], ["n2" | "n3", "n1", total, calls, ..] if total.ends_with("/s") && calls.ends_with("/s"))
    })
}

/// Opens a shell in which `homing` uses the test's run directory.
fn open_screen(dev_env: &DevEnv) -> Screen<'static> {
    let screen = Screen::on_host(dev_env.directory());
    screen.type_line(&format!("export HOMING_RUN_DIR={}; unset HOMING_SOCKET", dev_env.run_dir().display()));
    screen
}
