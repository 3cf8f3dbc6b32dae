//! Reads the file of `srun --multi-prog`, whose lines are `RANKS PROGRAM [ARGUMENT...]`.

use std::ffi::OsString;
use std::io::Read;
use std::ops::RangeInclusive;
use std::path::Path;

use machine::exit::{Failure, OrFail};
use machine::user_files::open_input;
use rustix::fs::OFlags;

use crate::refusal;

/// Returns the command of each rank.
pub(super) fn read(path: &Path, ranks: u32) -> Result<Vec<Vec<OsString>>, Failure> {
    let (what, mut text) = (format!("cannot read {}", path.display()), String::new());
    open_input(path, OFlags::RDONLY)
        .or_fail(&what)?
        .take(BYTES_MAX + 1)
        .read_to_string(&mut text)
        .or_fail(what)?;
    let commands = if text.len() as u64 > BYTES_MAX {
        Err(format!("it has more than {BYTES_MAX} bytes"))
    } else {
        parse(&text, ranks)
    };
    commands.map_err(|why| refusal(format!("{}: {why}", path.display())))
}

fn parse(text: &str, ranks: u32) -> Result<Vec<Vec<OsString>>, String> {
    let mut commands = vec![None; ranks as usize];
    for (number, line) in
        (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'))
    {
        let invalid = || format!("line {number} needs ranks such as 0,2-3 or *, and a program");
        let (list, command) = line.trim().split_once(char::is_whitespace).ok_or_else(invalid)?;
        let ranges: Option<Vec<_>> = list.split(',').map(|item| range(item, ranks)).collect();
        let listed =
            ranges.ok_or_else(invalid)?.into_iter().flat_map(|range| range.take_while(|rank| *rank < ranks));
        for (offset, rank) in listed.enumerate() {
            commands[rank as usize].get_or_insert_with(|| words(command, rank, offset));
        }
    }
    let of_rank = |(rank, command): (usize, Option<Vec<_>>)| {
        command
            .filter(|words| !words.is_empty())
            .ok_or_else(|| format!("No executable program specified for task {rank}"))
    };
    commands.into_iter().enumerate().map(of_rank).collect()
}

fn range(item: &str, ranks: u32) -> Option<RangeInclusive<u32>> {
    if item == "*" {
        return Some(0..=ranks);
    }
    let (first, last) = item.split_once('-').unwrap_or((item, item));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}

/// Splits a command, and replaces `%t` and `%o`. Single quotes and a backslash protect characters from both.
fn words(command: &str, rank: u32, offset: usize) -> Vec<OsString> {
    let (mut words, mut word, mut characters) = (Vec::new(), None::<String>, command.chars().peekable());
    while let Some(character) = characters.next() {
        if character.is_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match character {
            '\'' => word.extend(characters.by_ref().take_while(|inner| *inner != '\'')),
            '\\' => word.extend(characters.next()),
            '%' if characters.next_if_eq(&'t').is_some() => word.push_str(&rank.to_string()),
            '%' if characters.next_if_eq(&'o').is_some() => word.push_str(&offset.to_string()),
            _ => word.push(character),
        }
    }
    words.into_iter().chain(word).map(OsString::from).collect()
}

/// Slurm has the same limit.
const BYTES_MAX: u64 = 60_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_gets_its_first_line() {
        let commands = parse("# ranks\n2,0 a %t:%o '%t x' y\\ z\n\n* b %t\n", 3).unwrap();
        assert_eq!(commands, [&["a", "0:1", "%t x", "y z"][..], &["b", "1"], &["a", "2:0", "%t x", "y z"]]);
        assert!(parse("0 a", 2).unwrap_err().contains("task 1"));
        assert!(parse("0 a\n3-1 b", 2).unwrap_err().starts_with("line 2"));
    }
}
