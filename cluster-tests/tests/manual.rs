//! Checks that the manual matches the code.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use agent::mover::place::{FAMILY_THREADS_MAX, GUEST_FAMILIES_MAX};
use cluster::PEERS_MAX;
use cluster::queue::limits::{LABELS, NODE_NAMES, TASK_IDS};
use cluster::queue::{ARRAY_TASKS_MAX, BYTES_MAX, BYTES_PER_UID_MAX, QUEUED_PER_UID_MAX, SPEC_BYTES_MAX};
use ipc_home::syscall::table::calls;
use ipc_home::syscall::vocabulary::{Route, SyscallSpec};
use jobs::quota::{USER_QUOTA_BYTES_MAX, USER_QUOTA_BYTES_MIN};
use machine::config::{AGENT_PORT, WARDEN_UDP_PORTS};
use syscalls::state::{Fate, Interruption, State};

const README: &str = include_str!("../../README.md");
const SYSCALLS_PAGE: &str = include_str!("../../docs/reference/what-moves.md");
const LIMITS_PAGE: &str = include_str!("../../docs/reference/limits.md");

/// The most words that `README.md` and the pages directly in `docs/` may have together: about an hour of reading.
const TASK_WORDS_MAX: usize = 15_000;

const STATE_HEADER: &str = "| state | migration | suspension | checkpoint | recovery | set by |\n";

/// The most calls that the manual lists for a kind of state.
const SETTERS_MAX: usize = 6;

const RELEASE_COMMITS: [&str; 3] = ["8a4a5a0", "162d9ef", "9cd4b85"];

/// The page and the start of the header of each table that may contain [`RELEASE_COMMITS`].
const COMMIT_TABLES: [(&str, &str); 3] = [
    ("docs/operation.md", "| release | commit |"),
    ("docs/internals/contributing.md", "| storage format | first commit |"),
    ("docs/internals/contributing.md", "| format | first commit |"),
];

/// Returns a Markdown table with the number and names of the calls in each class.
fn coverage_table() -> String {
    let mut text = String::from("| calls | number | which |\n|---|---:|---|\n");
    for (title, belongs) in GROUPS {
        let names: Vec<_> = calls().filter(|row| belongs(row)).map(|row| row.name).collect();
        writeln!(text, "| {title} | {} | {} |", names.len(), names.join(", "))
            .expect("writing to a String cannot fail");
    }
    text
}

type Group = (&'static str, fn(&SyscallSpec) -> bool);

const GROUPS: [Group; 5] = [
    ("run at the guest, at native speed", |row| row.runs_at == Route::Local),
    ("run at home", |row| row.runs_at == Route::Home),
    ("have a handler of their own", |row| matches!(row.runs_at, Route::Special(_))),
    ("bring the program home", |row| matches!(row.runs_at, Route::ComesHome(_))),
    ("get nothing, as from a kernel without them", |row| matches!(row.runs_at, Route::Refuse(_))),
];

#[test]
fn every_call_is_counted_once() {
    let text = coverage_table();
    let counted: usize = text
        .lines()
        .skip(2)
        .map(|line| line.split('|').nth(2).unwrap().trim().parse::<usize>().unwrap())
        .sum();
    assert_eq!(counted, calls().count());
    assert!(text.contains("| run at the guest, at native speed |"));
}

#[test]
fn the_system_call_table_is_up_to_date() {
    let table = coverage_table();
    assert!(
        SYSCALLS_PAGE.contains(&table),
        "replace the table of system calls in docs/reference/what-moves.md with:\n{table}"
    );
}

/// Returns the Markdown table of the kinds of process state.
fn state_table() -> String {
    let row = |kind: &State| {
        let fates = Interruption::ALL.map(|interruption| match kind.fate(interruption) {
            Fate::Carried => "carried",
            Fate::AtHome => "at home",
            Fate::Refused => "refused",
            Fate::Reset => "reset",
            Fate::Lost => "**lost**",
        });
        let mut setters: Vec<String> = kind.setters().map(|name| format!("`{name}`")).collect();
        if setters.len() > SETTERS_MAX {
            let rest = setters.split_off(SETTERS_MAX - 1);
            setters.push(format!("{} more", rest.len()));
        }
        format!("| {} | {} | {} |\n", kind.description(), fates.join(" | "), setters.join(", "))
    };
    format!("{STATE_HEADER}|---|---|---|---|---|---|\n{}", State::ALL.iter().map(row).collect::<String>())
}

/// The table is the end of its page.
#[test]
fn the_state_reference_is_up_to_date() {
    let path = workspace_root().join("docs/reference/process-state.md");
    let committed = fs::read_to_string(&path).unwrap();
    let generated = committed.split_once(STATE_HEADER).unwrap().0.to_owned() + &state_table();
    if std::env::var_os("HOMING_WRITE_DOCS").is_some() {
        return fs::write(&path, generated).unwrap();
    }
    assert!(
        committed == generated,
        "docs/reference/process-state.md is outdated; rewrite it with: \
         HOMING_WRITE_DOCS=1 cargo nextest run --workspace -E 'test(reference_is_up_to_date)'"
    );
}

#[test]
fn the_documented_limits_match_the_code() {
    for row in [
        format!("| nodes of a cluster | {} |", PEERS_MAX + 1),
        format!("| families of other homes on one guest | {GUEST_FAMILIES_MAX} |"),
        format!("| threads of a family | {FAMILY_THREADS_MAX} |"),
        format!("| unfinished jobs of one user | {QUEUED_PER_UID_MAX} |"),
        format!("| stored size of all jobs of one user | {} MiB |", BYTES_PER_UID_MAX >> 20),
        format!("| stored size of all jobs | {} MiB, the last sixth for", BYTES_MAX >> 20),
        format!("| tasks of an array | {ARRAY_TASKS_MAX} |"),
        format!("including repeats | {} |", NODE_NAMES.max),
        format!("| labels of a job, and partitions | {} |", LABELS.max),
        format!("| job and task IDs of one command | {} |", TASK_IDS.max),
        format!("| description of a job | {} KiB |", SPEC_BYTES_MAX >> 10),
        format!(
            "| a tenth of the disk less their suspended jobs, from {} MiB to {} GiB, and at most",
            USER_QUOTA_BYTES_MIN >> 20,
            USER_QUOTA_BYTES_MAX >> 30
        ),
        format!("| UDP ports: agent, wardens and relay | {AGENT_PORT}, {WARDEN_UDP_PORTS} |"),
    ] {
        assert!(LIMITS_PAGE.contains(&row), "docs/reference/limits.md does not contain: {row}");
    }
}

#[test]
fn the_readme_contains_the_trust_warning() {
    let text: Vec<&str> = README.split_whitespace().collect();
    let sentence = "Any root user of a node that holds your process can act as you on your home machine. Join only \
                    nodes you would give an ssh key to.";
    assert!(text.join(" ").contains(sentence));
}

#[test]
fn every_relative_link_resolves() {
    let mut broken = Vec::new();
    for page in pages() {
        for (target, anchor) in relative_links(&page) {
            let has_anchor = || fs::read_to_string(&target).is_ok_and(|text| has_heading(&text, &anchor));
            if !target.exists() || (!anchor.is_empty() && !has_anchor()) {
                broken.push(format!("{}: {}#{anchor}", page.display(), target.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn packaged_pages_link_only_to_packaged_files() {
    let mut broken = Vec::new();
    for page in pages().into_iter().filter(|page| is_packaged(page)) {
        for (target, _) in relative_links(&page) {
            if !target.canonicalize().is_ok_and(|path| is_packaged(&path)) {
                broken.push(format!("{}: {}", page.display(), target.display()));
            }
        }
    }
    assert!(broken.is_empty(), "not in the package, so name the path in plain text: {broken:#?}");
}

#[test]
fn the_indexes_list_every_page() {
    for page in pages().into_iter().filter(|page| !page.ends_with("README.md")) {
        let index = if is_packaged(&page) { "docs/README.md" } else { "docs/internals/README.md" };
        let links = relative_links(&workspace_root().join(index));
        assert!(links.iter().any(|(target, _)| *target == page), "add {} to {index}", page.display());
    }
}

#[test]
fn the_task_pages_fit_the_word_budget() {
    let root = workspace_root();
    let docs = root.join("docs");
    let words: usize = pages()
        .iter()
        .filter(|page| page.parent().is_some_and(|dir| dir == root.as_path() || dir == docs.as_path()))
        .map(|page| fs::read_to_string(page).unwrap().split_whitespace().count())
        .sum();
    assert!(
        words <= TASK_WORDS_MAX,
        "README.md and docs/*.md have {words} words; move details to docs/reference/"
    );
}

#[test]
fn release_commits_occur_only_in_their_tables() {
    let mut misplaced = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        let mut is_allowed = false;
        for line in text.lines() {
            let is_header =
                COMMIT_TABLES.iter().any(|&(path, header)| page.ends_with(path) && line.starts_with(header));
            is_allowed = is_header || (is_allowed && line.starts_with('|'));
            if !is_allowed && RELEASE_COMMITS.iter().any(|&commit| line.contains(commit)) {
                misplaced.push(format!("{}: {line}", page.display()));
            }
        }
    }
    assert!(misplaced.is_empty(), "use the release's name from docs/operation.md: {misplaced:#?}");
}

/// Returns the file and the anchor, which may be empty, of each relative link on a page.
fn relative_links(page: &Path) -> Vec<(PathBuf, String)> {
    let text = fs::read_to_string(page).expect("the page is readable");
    let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    links
        .filter(|link| !link.contains("://"))
        .map(|link| {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.to_path_buf() } else { page.with_file_name(file) };
            (target, anchor.to_owned())
        })
        .collect()
}

/// Returns whether `packaging/build.sh` installs the file with this canonical path.
fn is_packaged(path: &Path) -> bool {
    let root = workspace_root();
    let is_in = |dir: &str, extension: &str| {
        path.parent() == Some(root.join(dir).as_path())
            && path.extension().is_some_and(|found| found == extension)
    };
    path == root.join("README.md").as_path()
        || is_in("docs", "md")
        || is_in("docs/reference", "md")
        || is_in("docs/images", "svg")
}

/// Returns whether a page has a heading for which GitHub makes this anchor.
fn has_heading(page: &str, anchor: &str) -> bool {
    let prose = page.split("```").step_by(2).flat_map(str::lines);
    prose.filter(|line| line.starts_with('#')).any(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).eq(anchor.chars())
    })
}

/// Returns the README and every page below `docs/`.
fn pages() -> Vec<PathBuf> {
    let mut pages = vec![workspace_root().join("README.md")];
    let mut dirs = vec![workspace_root().join("docs")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("the manual exists") {
            let path = entry.expect("the directory is readable").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }
    pages
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace exists")
}
