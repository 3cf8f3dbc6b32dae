//! Sorts the lines of `squeue` without keeping its rows in memory.

use std::cmp::Ordering;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::rc::Rc;

use protocol::api::details::TaskDetails;
use tempfile::SpooledTempFile;

use crate::columns::COLUMNS;
use crate::getopt::{Given, OptionError};
use crate::task_text as text;

/// The keys of `--sort`, each with whether it is descending. Tasks that are equal in all stay in the order of their IDs.
pub(super) struct Order {
    keys: Vec<(Comparison, bool)>,
    uses_index: bool,
}

/// Lines in the order of their arrival, which move to a temporary file if there are many.
pub(super) struct SortedLines {
    order: Order,
    text: SpooledTempFile,
    spans: Vec<Span>,
    /// One task for each state that the latest job's tasks have.
    samples: Vec<Rc<TaskDetails>>,
}

/// Consecutive lines that are equal in all keys.
struct Span {
    /// A task of the same job and in the same state. Only the index can tell it from these.
    task: Rc<TaskDetails>,
    index: Option<u32>,
    bytes: Range<u64>,
}

type Comparison = fn(&Span, &Span) -> Ordering;

impl Order {
    pub(super) fn parse(given: &Given) -> Result<Order, OptionError> {
        given.check(COLUMNS, given.items()?.count())?;
        let mut order = Order { keys: Vec::new(), uses_index: false };
        for item in given.items()? {
            let letter = item.strip_prefix(['+', '-']).unwrap_or(item);
            let key = SORT_KEYS.iter().find(|(letters, _)| letters.contains(&letter));
            let key = key.ok_or_else(|| given.invalid(format!("sorting by `{letter}` is not supported")))?;
            order.keys.push((key.1, item.starts_with('-')));
            order.uses_index |= letter == "i";
        }
        Ok(order)
    }

    fn compare(&self, first: &Span, second: &Span) -> Ordering {
        for &(compare, is_descending) in &self.keys {
            let order = if is_descending { compare(second, first) } else { compare(first, second) };
            if order.is_ne() {
                return order;
            }
        }
        Ordering::Equal
    }
}

impl SortedLines {
    pub(super) fn new(order: Order) -> SortedLines {
        let text = SpooledTempFile::new(BYTES_IN_MEMORY_MAX);
        SortedLines { order, text, spans: Vec::new(), samples: Vec::new() }
    }

    pub(super) fn add(&mut self, task: TaskDetails, line: &str) -> io::Result<()> {
        self.text.write_all(line.as_bytes())?;
        let start = self.spans.last().map_or(0, |span| span.bytes.end);
        let (bytes, index) = (start..start + line.len() as u64, task.index);
        let task = self.sample_like(task);
        match self.spans.last_mut() {
            Some(last) if Rc::ptr_eq(&last.task, &task) && !self.order.uses_index => {
                last.bytes.end = bytes.end
            }
            _ => self.spans.push(Span { task, index, bytes }),
        }
        Ok(())
    }

    fn sample_like(&mut self, task: TaskDetails) -> Rc<TaskDetails> {
        self.samples.retain(|sample| sample.job == task.job);
        if let Some(sample) = self.samples.iter().find(|sample| sample.state == task.state) {
            return Rc::clone(sample);
        }
        let sample = Rc::new(TaskDetails { request: None, indices: None, ..task });
        self.samples.push(Rc::clone(&sample));
        sample
    }

    pub(super) fn write_to(mut self, writer: &mut dyn Write) -> io::Result<()> {
        // A stable sort would need as much memory again.
        self.spans.sort_unstable_by(|a, b| self.order.compare(a, b).then(a.bytes.start.cmp(&b.bytes.start)));
        for Span { bytes, .. } in &self.spans {
            self.text.seek(SeekFrom::Start(bytes.start))?;
            io::copy(&mut (&mut self.text).take(bytes.end - bytes.start), writer)?;
        }
        Ok(())
    }
}

const SORT_KEYS: &[(&[&str], Comparison)] = &[
    (&["i"], |a, b| (a.task.job, a.index).cmp(&(b.task.job, b.index))),
    (&["j"], |a, b| a.task.name.cmp(&b.task.name)),
    (&["u"], |a, b| a.task.user.cmp(&b.task.user)),
    (&["P"], |a, b| text::partition(&a.task).cmp(text::partition(&b.task))),
    (&["t"], |a, b| text::state(&a.task).1.cmp(text::state(&b.task).1)),
    (&["T"], |a, b| text::state(&a.task).0.cmp(text::state(&b.task).0)),
    (&["p", "Q"], |a, b| a.task.priority.cmp(&b.task.priority)),
    (&["C"], |a, b| a.task.cpus.cmp(&b.task.cpus)),
    (&["V"], |a, b| a.task.submitted_unix_ms.cmp(&b.task.submitted_unix_ms)),
];

const BYTES_IN_MEMORY_MAX: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use protocol::api::details::DetailedState::{Queued, Running};

    use super::*;

    #[test]
    fn lines_are_sorted_in_memory_and_in_a_file() {
        let tasks = [(1, 0, Running), (1, 1, Queued), (1, 2, Queued), (1, 3, Running), (2, 0, Queued)];
        for padding in [0, BYTES_IN_MEMORY_MAX / 4] {
            for (keys, expected) in [("t", "1_1 1_2 2_0 1_0 1_3"), ("-t,-i", "1_3 1_0 2_0 1_2 1_1")] {
                let given = Given { name: "sort", written: "-S".into(), value: Some(keys.into()) };
                let (mut lines, mut output) = (SortedLines::new(Order::parse(&given).unwrap()), Vec::new());
                for (job, index, state) in tasks {
                    let task = TaskDetails { job, index: Some(index), state, ..TaskDetails::default() };
                    lines.add(task, &format!("{job}_{index}{}", " ".repeat(padding + 1))).unwrap();
                }
                assert_eq!(lines.text.is_rolled(), padding > 0);
                lines.write_to(&mut output).unwrap();
                let starts: Vec<_> = output.chunks(padding + 4).map(|line| &line[..3]).collect();
                assert_eq!(String::from_utf8(starts.join(&b' ')).unwrap(), expected);
            }
        }
    }
}
