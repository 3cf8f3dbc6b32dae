//! Finds the entries of a temporary directory that a tree's memory or code refers to.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};

use memchr::memmem::{self, Finder};

/// How clearly a text refers to an entry. A later variant is clearer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mention {
    None,
    /// The program may build the path, as from `/tmp/part.$i`.
    Pattern,
    /// A text starts with the path. Not every string ends with a NUL.
    Prefix,
    Path,
}

/// The names in one directory, and the clearest mention of each so far. Several threads can search at once.
#[derive(Debug)]
pub(super) struct Mentions {
    directory: Finder<'static>,
    /// Sorted by name.
    entries: Vec<(Vec<u8>, AtomicU8)>,
    /// Whether the program may append any name to the directory.
    is_directory_named: AtomicBool,
    /// A function that does so.
    function: Option<Finder<'static>>,
    comparisons: AtomicUsize,
}

/// Where a text was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Memory,
    Script,
    /// Most executables have the directory as a default that they never use.
    Executable,
}

impl Mentions {
    pub(super) fn new(
        directory: &OsStr,
        function: Option<&'static str>,
        mut names: Vec<Vec<u8>>,
    ) -> Mentions {
        names.sort();
        Mentions {
            directory: Finder::new(directory.as_bytes()).into_owned(),
            entries: names.into_iter().map(|name| (name, AtomicU8::new(0))).collect(),
            is_directory_named: AtomicBool::new(false),
            function: function.map(Finder::new),
            comparisons: AtomicUsize::new(0),
        }
    }

    pub(super) fn is_directory_named(&self) -> bool {
        self.is_directory_named.load(Ordering::Relaxed)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], Mention)> {
        let all = [Mention::None, Mention::Pattern, Mention::Prefix, Mention::Path];
        self.entries
            .iter()
            .map(move |(name, found)| (&name[..], all[usize::from(found.load(Ordering::Relaxed))]))
    }

    pub(super) fn search(&self, bytes: &[u8], source: Source) {
        let clearest = if source == Source::Memory { Mention::Path } else { Mention::Pattern };
        if self.function.as_ref().is_some_and(|function| function.find(bytes).is_some()) {
            self.is_directory_named.store(true, Ordering::Relaxed);
        }
        // The constants of Go and Rust follow each other without a NUL.
        let is_start = |found: &usize| source == Source::Executable || !ends_with_component(&bytes[..*found]);
        for found in self.directory.find_iter(bytes).filter(is_start) {
            let rest = match &bytes[found + self.directory.needle().len()..] {
                [b'/', rest @ ..] => &rest[..rest.len().min(NAME_BYTES_MAX + 1)],
                [next, ..] if is_name_byte(*next) => continue,
                _ => &[],
            };
            let before = &self.entries[..self.entries.partition_point(|(name, _)| name.as_slice() <= rest)];
            let longest = before.iter().rev().take(NEIGHBOURS_MAX).find(|(name, _)| rest.starts_with(name));
            if let Some((name, mention)) = longest {
                let goes_on = rest.get(name.len()).is_some_and(|next| is_name_byte(*next));
                raise(mention, clearest.min(if goes_on { Mention::Prefix } else { Mention::Path }));
            }
            let pattern = Pattern::parse(rest);
            let first = self.entries.partition_point(|(name, _)| name.as_slice() < pattern.start());
            let count = self.entries[first..].partition_point(|(name, _)| name.starts_with(pattern.start()));
            if pattern.is_any_name() || self.comparisons.fetch_add(count, Ordering::Relaxed) > COMPARISONS_MAX
            {
                self.is_directory_named.fetch_or(source != Source::Executable, Ordering::Relaxed);
                continue;
            }
            let matching =
                self.entries[first..first + count].iter().filter(|(name, _)| pattern.matches(name));
            matching.for_each(|(_, mention)| raise(mention, Mention::Pattern));
        }
    }
}

/// Returns whether a path that follows this text is the rest of another, as in `/var/tmp`.
fn ends_with_component(text: &[u8]) -> bool {
    let length = text.iter().rev().take(NAME_BYTES_MAX).take_while(|byte| is_name_byte(**byte)).count();
    let (before, name) = text.split_at(text.len() - length);
    before.ends_with(b"/") && name.iter().any(|byte| *byte != b'.')
}

fn raise(mention: &AtomicU8, to: Mention) {
    mention.fetch_max(to as u8, Ordering::Relaxed);
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || SEPARATORS.contains(&byte)
}

/// The fixed parts of a name, between the variables of a shell, the fields of a format, or wildcards.
#[derive(Debug)]
struct Pattern<'a>(Vec<&'a [u8]>);

impl<'a> Pattern<'a> {
    fn parse(mut text: &'a [u8]) -> Pattern<'a> {
        let mut parts = Vec::new();
        loop {
            let length =
                (0..text.len()).find(|at| !is_name_byte(text[*at]) || text[*at..].starts_with(b"XXX"));
            let (fixed, rest) = text.split_at(length.unwrap_or(text.len()));
            parts.push(fixed);
            let through = |end: u8| memchr::memchr(end, rest).map(|at| at + 1);
            let run = |from: usize, is_in: fn(&u8) -> bool| {
                from + rest[from..].iter().take_while(|byte| is_in(byte)).count()
            };
            let variable = match rest {
                [b'$', b'{', ..] | [b'{', ..] => through(b'}'),
                [b'$', b'(', ..] => through(b')'),
                [b'[', ..] => through(b']'),
                [b'$', b'$', ..] => Some(2),
                [b'$', ..] => Some(run(1, |byte| byte.is_ascii_alphanumeric() || *byte == b'_')),
                [b'%', ..] => Some(rest.len().min(run(1, |byte| b"0123456789.-lz".contains(byte)) + 1)),
                [b'X', ..] => Some(run(0, |byte| *byte == b'X')),
                [b'*' | b'?', ..] | [b'"', b'$', ..] => Some(1),
                // This quote closes a variable.
                [b'"', ..] if fixed.is_empty() && parts.len() > 1 => Some(1),
                _ => None,
            };
            match variable {
                Some(length) => text = &rest[length..],
                None => return Pattern(parts),
            }
        }
    }

    fn start(&self) -> &'a [u8] {
        self.0[0]
    }

    fn is_any_name(&self) -> bool {
        self.0.iter().all(|part| part.is_empty())
    }

    /// The program may append a number or a suffix to any text, and anything after a separator.
    fn matches(&self, name: &[u8]) -> bool {
        let Some(rest) = name.strip_prefix(self.start()) else { return false };
        let after = |rest: &'_ [u8], part: &&[u8]| Some(memmem::find(rest, part)? + part.len());
        match &self.0[1..] {
            [] => {
                self.start().last().is_some_and(|last| SEPARATORS.contains(last))
                    || rest.first().is_some_and(|next| next.is_ascii_digit() || SEPARATORS.contains(next))
            }
            parts => parts.iter().try_fold(rest, |rest, part| Some(&rest[after(rest, part)?..])).is_some(),
        }
    }
}

const SEPARATORS: &[u8] = b"._-";
pub(super) const NAME_BYTES_MAX: usize = 255;

/// Maximum number of comparisons of a pattern with a name. The tree is frozen meanwhile. A later pattern stands for any name.
const COMPARISONS_MAX: usize = 1 << 20;

/// How many names that sort before a text are tried as its start.
const NEIGHBOURS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn search(text: &str, name: &str, source: Source) -> Mentions {
        let mentions = Mentions::new("/tmp".as_ref(), None, vec![name.into()]);
        mentions.search(text.as_bytes(), source);
        mentions
    }

    fn mention(text: &str, name: &str) -> Mention {
        search(text, name, Source::Memory).iter().next().unwrap().1
    }

    #[test]
    fn the_directory_is_named_by_itself_or_before_a_variable() {
        for (text, expected) in
            [("cd /tmp;", true), ("${TMPDIR:-/tmp}", true), ("/tmp/$name", true), ("/tmp/work", false)]
        {
            let is_named = |source| search(text, "data", source).is_directory_named();
            assert_eq!([Source::Script, Source::Executable].map(is_named), [expected, false], "{text}");
        }
    }

    #[test]
    fn too_many_comparisons_count_as_naming_the_directory() {
        let mentions = Mentions::new(
            "/tmp".as_ref(),
            None,
            (0..1 << 10).map(|number| format!("{number}").into()).collect(),
        );
        mentions.comparisons.store(COMPARISONS_MAX, Ordering::Relaxed);
        mentions.search(b"/tmp/${id}.txt /tmp/${id}7", Source::Memory);
        assert!(
            mentions.is_directory_named() && mentions.iter().all(|(_, mention)| mention == Mention::None)
        );
    }

    #[test]
    fn a_name_counts_if_the_program_has_its_path_or_can_build_it() {
        let cases = [
            ("sort -o /tmp/work/result", "work", Mention::Path),
            ("/tmp/my file\0", "my file", Mention::Path),
            ("/tmp/workNEXT", "work", Mention::Prefix),
            ("echo >/tmp/part.$i;", "part.7", Mention::Pattern),
            ("cat /tmp/\"${USER}\"_out", "ana_out", Mention::Pattern),
            ("cat \"/tmp/${USER}_out\"", "ana_out", Mention::Pattern),
            ("/tmp/run-%04d.dat\0", "run-0007.dat", Mention::Pattern),
            ("/tmp/run-%04d.dat\0", "run-7.iso", Mention::None),
            ("/tmp/chunk_\0", "chunk_a", Mention::Pattern),
            ("/tmp/chunk\0", "chunk12", Mention::Pattern),
            ("t=/tmp/tmp.k3Jd9s\0", "tmp.k3Jd9s.xz", Mention::Pattern),
            ("mktemp /tmp/job.XXXXXX", "job.a8Kd0s", Mention::Pattern),
            ("/tmp/work\0download.iso", "download.iso", Mention::None),
            ("cd /var/tmp/work", "work", Mention::None),
            ("cc -I/tmp/work", "work", Mention::Path),
            ("/tmpfs/work", "work", Mention::None),
            ("TMPDIR=/tmp\0sleep 100", "download.iso", Mention::None),
        ];
        for (text, name, expected) in cases {
            assert_eq!(mention(text, name), expected, "{text:?} {name}");
        }
    }

    #[test]
    fn any_text_can_be_searched() {
        let alphabet = ["/tmp/", "$", "{", "}", "(", "%", "X", "XXX", "\"", "a", "7", "."];
        for picks in itertools::iproduct!(alphabet, alphabet, alphabet) {
            let text = format!("/tmp/{}{}{}", picks.0, picks.1, picks.2);
            assert!(mention(&text, "zzz") < Mention::Prefix, "{text}");
        }
    }
}
