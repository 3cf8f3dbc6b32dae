//! Checks that the manual matches the code.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use agent::mover::place::{FAMILY_THREADS_MAX, GUEST_FAMILIES_MAX};
use cluster::PEERS_MAX;
use cluster::queue::{ARRAY_TASKS_MAX, BYTES_MAX, BYTES_PER_UID_MAX, QUEUED_PER_UID_MAX, SPEC_BYTES_MAX};
use ipc_home::syscall::table::calls;
use ipc_home::syscall::vocabulary::{Route, SyscallSpec};
use jobs::quota::{USER_QUOTA_BYTES_MAX, USER_QUOTA_BYTES_MIN};
use machine::config::{AGENT_PORT, WARDEN_UDP_PORTS};

const README: &str = include_str!("../../README.md");
const SYSCALLS_PAGE: &str = include_str!("../../docs/reference/what-moves.md");
const LIMITS_PAGE: &str = include_str!("../../docs/reference/limits.md");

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
        format!("| description of a job | {} KiB |", SPEC_BYTES_MAX >> 10),
        format!(
            "| a tenth of the disk, from {} MiB to {} GiB |",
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
    for page in pages().chain([workspace_root().join("README.md")]) {
        let text = fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.with_file_name(file) };
            let has_anchor = || fs::read_to_string(&target).is_ok_and(|text| has_heading(&text, anchor));
            if !target.exists() || (!anchor.is_empty() && !has_anchor()) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn the_index_lists_every_page() {
    let index = fs::read_to_string(workspace_root().join("docs/README.md")).unwrap();
    for page in pages().filter(|page| !page.ends_with("README.md")) {
        let link = format!("]({})", page.file_name().unwrap().display());
        assert!(index.contains(&link), "add {} to docs/README.md", page.display());
    }
}

/// Returns whether a page has a heading for which GitHub makes this anchor.
fn has_heading(page: &str, anchor: &str) -> bool {
    let prose = page.split("```").step_by(2).flat_map(str::lines);
    prose.filter(|line| line.starts_with('#')).any(|heading| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).eq(anchor.chars())
    })
}

fn pages() -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(workspace_root().join("docs")).expect("the manual exists");
    entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file())
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
