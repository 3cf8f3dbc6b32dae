use std::collections::BTreeSet;

use super::*;

/// The list has a line for each command, and is checked against Debian's manual pages by `differential::`.
#[test]
fn each_option_and_variable_of_the_manual_pages_has_one_entry() {
    let pages: Vec<&str> = include_str!("../../manual-pages.txt").lines().collect();
    assert_eq!(pages.len(), ALL.len());
    for (interface, line) in ALL.into_iter().zip(pages) {
        let (command, names) = line.split_once(' ').unwrap();
        let entries = || getopt::entries(interface.all_options());
        let long = entries().map(|entry| format!("--{}", entry.name));
        let short = entries().filter_map(|entry| Some(format!("-{}", entry.letter?)));
        let refused = interface.refused_variables.iter().map(|(variable, _)| *variable);
        let variables = interface.variables().map(|(variable, _)| variable).chain(refused).map(str::to_owned);
        let known: Vec<String> = long.chain(short).chain(variables).collect();
        let missing: BTreeSet<&str> =
            names.split(' ').filter(|name| !known.iter().any(|it| it == name)).collect();
        let repeated: Vec<&String> = known.iter().duplicates().collect();
        assert!(
            command == interface.command && missing.is_empty() && repeated.is_empty(),
            "{command}: {missing:?} {repeated:?}"
        );
        for (variable, option) in interface.variables().filter(|(_, option)| !option.is_empty()) {
            assert!(entries().any(|entry| entry.name == option), "{command}: {variable}");
        }
    }
}
