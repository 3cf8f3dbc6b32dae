//! Generates the manual's coverage table from the system call table.

use std::fmt::Write;

use super::table::calls;
use super::vocabulary::{Class, Row};

/// Returns a Markdown table with the number and names of the calls in each class.
#[must_use]
pub fn markdown() -> String {
    let mut text = String::from("| calls | number | which |\n|---|---:|---|\n");
    for (title, belongs) in GROUPS {
        let names: Vec<_> = calls().filter(|row| belongs(row)).map(|row| row.name).collect();
        writeln!(text, "| {title} | {} | {} |", names.len(), names.join(", "))
            .expect("writing to a String cannot fail");
    }
    text
}

type Group = (&'static str, fn(&Row) -> bool);

const GROUPS: [Group; 5] = [
    ("run at the guest, at native speed", |row| row.class == Class::Local),
    ("run at home", |row| row.class == Class::Home),
    ("have a handler of their own", |row| matches!(row.class, Class::Special(_))),
    ("bring the program home", |row| matches!(row.class, Class::ComesHome(_))),
    ("get nothing, as from a kernel without them", |row| matches!(row.class, Class::Refuse(_))),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_is_counted_once() {
        let text = markdown();
        let counted: usize = text
            .lines()
            .skip(2)
            .map(|line| line.split('|').nth(2).unwrap().trim().parse::<usize>().unwrap())
            .sum();
        assert_eq!(counted, calls().count());
        assert!(text.contains("| run at the guest, at native speed |"));
    }
}
