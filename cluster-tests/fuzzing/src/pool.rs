//! The inputs that mutations start from: the corpus, and generated inputs that produced a new outcome.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::random::Random;

/// One file of a corpus.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) path: PathBuf,
    pub(crate) input: Vec<u8>,
}

impl Entry {
    /// Returns whether the target must accept this input. This catches seeds that have become invalid and would find
    /// little.
    pub(crate) fn must_be_accepted(&self) -> bool {
        self.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(VALID_PREFIX))
    }
}

/// Reads a corpus, sorted by file name.
pub(crate) fn read(dir: &Path) -> io::Result<Vec<Entry>> {
    let mut paths: Vec<PathBuf> =
        fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<_>>()?;
    paths.sort();
    paths.into_iter().map(|path| Ok(Entry { input: fs::read(&path)?, path })).collect()
}

/// Replaces the valid inputs of a corpus. Inputs saved from findings are kept.
pub(crate) fn write(dir: &Path, valid: &[(String, Vec<u8>)]) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    for former in read(dir)?.iter().filter(|entry| entry.must_be_accepted()) {
        fs::remove_file(&former.path)?;
    }
    valid.iter().try_for_each(|(name, input)| fs::write(dir.join(format!("{VALID_PREFIX}{name}")), input))
}

/// File name prefix of inputs that the target must accept.
const VALID_PREFIX: &str = "valid-";

/// The inputs to mutate, and the outcome signatures seen so far.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    inputs: Vec<Vec<u8>>,
    /// Number of corpus inputs at the start of `inputs`; they are never evicted.
    corpus_len: usize,
    seen: HashSet<u64>,
}

impl Pool {
    /// Adds an input from the corpus.
    pub(crate) fn add_corpus_input(&mut self, input: Vec<u8>) {
        self.inputs.push(input);
        self.corpus_len = self.inputs.len();
    }

    /// Adds a generated input if its outcome signature is new.
    pub(crate) fn add_if_new(&mut self, input: &[u8], signature: u64, random: &mut Random) {
        if input.len() > INPUT_BYTES_MAX || self.seen.len() >= SEEN_MAX || !self.seen.insert(signature) {
            return;
        }
        if self.inputs.len() < self.corpus_len + GENERATED_MAX {
            self.inputs.push(input.to_vec());
        } else {
            let replaced = self.corpus_len + random.below(GENERATED_MAX);
            self.inputs[replaced] = input.to_vec();
        }
    }

    pub(crate) fn pick(&self, random: &mut Random) -> &[u8] {
        // Pick only from the corpus a quarter of the time, so that generated inputs do not crowd it out.
        let candidates = if random.one_in(4) { self.corpus_len } else { self.inputs.len() };
        random.pick(&self.inputs[..candidates]).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of distinct outcomes seen.
    pub(crate) fn outcomes(&self) -> usize {
        self.seen.len()
    }
}

/// Maximum length of a generated input to keep; mutating a long one costs as much as many short ones.
const INPUT_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of generated inputs kept in addition to the corpus.
const GENERATED_MAX: usize = 1024;

/// Maximum number of signatures remembered; a target that exceeds it has signatures too fine-grained to be useful.
const SEEN_MAX: usize = 64 * 1024;
