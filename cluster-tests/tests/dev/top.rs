//! The dashboard showing the demo, in a real terminal that is resized during the test.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use cluster_tests::lab;

use crate::support::{DevEnv, eventually};

pub(crate) fn the_dashboard_shows_the_demo() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3", "--demo", "--for", "10m"]);
    let interface = dev_env.interface();
    dev.wait_for(": moved n1 -> ");
    let screen = Screen::open(&dev_env);
    let [before, after] = ["before", "after"].map(|name| dev_env.directory().join(name));
    let top = format!("{} top", lab::homing().unwrap().display());
    screen.type_line(&format!(
        "stty -g >{}; {top}; stty -g >{}; echo it is over",
        before.display(),
        after.display()
    ));
    for (columns, rows) in [(80, 24), (160, 50), (80, 24), (100, 30), (160, 50)] {
        screen.resize(columns, rows);
        // Wait for a frame of that size that shows the nodes, the workers and their forwarded system calls.
        screen.wait_for(&format!("a complete dashboard of {columns}x{rows}"), |lines| {
            let has = |words: &str| lines.iter().any(|line| line.contains(words));
            let is_complete = lines.first().is_some_and(|line| line.starts_with(" dev at n1  nodes 3/3"))
                && lines
                    .iter()
                    .filter(|line| line.chars().count() == columns && line.ends_with(['┐', '┘']))
                    .count()
                    > 2;
            let nodes = ["n1", "n2", "n3"].iter().all(|name| has(&format!("{name}   ok")));
            is_complete && nodes && has("perl primes") && shows_flow(lines)
        });
    }
    // An event line names its process only once.
    screen.wait_for("a migration event", |lines| lines.iter().any(|line| line.contains(" perl: moved n")));
    let moved = screen.lines().into_iter().filter(|line| line.contains(" perl: moved n"));
    let events = moved.map(|line| line.rsplit("││").next().unwrap_or_default().to_owned());
    assert_eq!(events.filter(|event| event.matches("perl").count() > 1).collect::<Vec<_>>(), [""; 0]);
    assert_eq!(screen.state("#{alternate_on} #{cursor_flag}"), "1 0");

    screen.press("q");
    screen.wait_for("the shell", |lines| lines.iter().any(|line| line == "it is over"));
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
    let screen = Screen::open(&dev_env);
    screen.resize(160, 50);
    let homing = lab::homing().unwrap();
    screen.type_line(&format!("{} dev --nodes 3 --demo --for 10m; echo status $?", homing.display()));
    screen.wait_for("the dashboard", |lines| lines.iter().any(|line| line.contains("nodes 3/3")));
    let interface = dev_env.interface();
    screen.press("q");
    screen.wait_for("the exit status of the demo", |lines| lines.iter().any(|line| line == "status 0"));
    let lines = screen.lines();
    let has = |words: &str| lines.iter().any(|line| line.contains(words));
    assert!(has(" ranges, the largest is ") && has("as a sieve confirms"), "{}", lines.join("\n"));
    dev_env.assert_nothing_left(&interface);
}

/// Returns whether the screen shows calls forwarded from a guest. Depending on the space, they appear as a summary
/// line, a list row or a matrix cell.
fn shows_flow(lines: &[String]) -> bool {
    let line = |line: &String| ["n2>n1 calls", "n3>n1 calls"].iter().any(|words| line.contains(words));
    let cell = |line: &String| {
        let pane = line.rsplit_once("││").map_or("", |(_, pane)| pane);
        let words: Vec<&str> = pane.split_whitespace().collect();
        match words[..] {
            ["n2" | "n3", "n1", "calls", ..] => true,
            ["n2" | "n3", to_home, ..] => to_home.ends_with("/s"),
            _ => false,
        }
    };
    lines.iter().any(|shown| line(shown) || cell(shown))
}

/// A shell in a private tmux server.
struct Screen {
    socket: PathBuf,
}

impl Screen {
    fn open(dev_env: &DevEnv) -> Screen {
        let screen = Screen { socket: dev_env.directory().join("tmux") };
        let mut command =
            screen.command(&["new-session", "-d", "-x", "80", "-y", "24", "bash --norc --noprofile"]);
        let opened =
            command.env("HOMING_RUN_DIR", dev_env.run_dir()).env_remove("HOMING_SOCKET").output().unwrap();
        assert!(opened.status.success(), "{opened:?}");
        screen
    }

    fn type_line(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.press("Enter");
    }

    fn press(&self, key: &str) {
        self.tmux(&["send-keys", key]);
    }

    fn resize(&self, columns: usize, rows: usize) {
        self.tmux(&["resize-window", "-x", &columns.to_string(), "-y", &rows.to_string()]);
    }

    fn lines(&self) -> Vec<String> {
        let shown = self.tmux(&["capture-pane", "-p"]);
        String::from_utf8_lossy(&shown.stdout).lines().map(|line| line.trim_end().to_owned()).collect()
    }

    /// Returns terminal state, queried with a tmux format string.
    fn state(&self, format: &str) -> String {
        String::from_utf8_lossy(&self.tmux(&["display-message", "-p", format]).stdout).trim().to_owned()
    }

    #[track_caller]
    fn wait_for(&self, what: &str, condition: impl Fn(&[String]) -> bool) {
        assert!(
            eventually(|| condition(&self.lines())),
            "{what} did not appear on the screen:\n{}",
            self.lines().join("\n")
        );
    }

    fn tmux(&self, args: &[&str]) -> Output {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        output
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("tmux");
        command.arg("-S").arg(&self.socket).args(["-f", "/dev/null"]).args(args).stdin(Stdio::null());
        // The test itself may be running inside tmux.
        command.env_remove("TMUX").env("LC_ALL", "C.UTF-8");
        command
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Killing the tmux server terminates everything in it.
        let _ = self.command(&["kill-server"]).output();
    }
}
