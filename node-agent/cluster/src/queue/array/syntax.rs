//! Parses and prints task arrays in Slurm's syntax, such as `0-99%8` or `1,2,5-9`.

use std::fmt;
use std::str::FromStr;

use super::{ARRAY_TASKS_MAX, ArrayError, TaskArray};

impl FromStr for TaskArray {
    type Err = ArrayError;

    fn from_str(text: &str) -> Result<TaskArray, ArrayError> {
        let malformed = || ArrayError::Malformed(text.to_owned());
        let number = |digits: &str| parse_number(digits).ok_or_else(malformed);
        let (items, max_concurrent) = match text.split_once('%') {
            Some((items, max_concurrent)) => (items, Some(number(max_concurrent)?)),
            None => (text, None),
        };
        let parse_range = |item: &str| {
            let (range, step) = item.split_once(':').unwrap_or((item, "1"));
            let (first, last, step) = match (range.split_once('-'), number(step)?) {
                (Some((first, last)), step) => (number(first)?, number(last)?, step),
                (None, 1) => (number(range)?, number(range)?, 1),
                (None, _) => return Err(malformed()),
            };
            TaskArray::range(first, last, step, max_concurrent)
        };
        if !items.contains(',') {
            return parse_range(items);
        }
        // Only a list that is well-formed and short enough is expanded.
        let ranges = items.split(',').map(parse_range).collect::<Result<Vec<_>, _>>()?;
        if ranges.iter().map(|range| u64::from(range.task_count())).sum::<u64>() > ARRAY_TASKS_MAX.into() {
            return Err(ArrayError::TooManyTasks);
        }
        let mut indices: Vec<u32> = ranges.iter().flat_map(TaskArray::indices).collect();
        // Unlike the unstable sort, this merges the ascending ranges.
        indices.sort();
        match indices.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(ArrayError::Duplicate(pair[0])),
            None => TaskArray::from_indices(&indices, max_concurrent),
        }
    }
}

/// The middle of a long list is shown as `...`.
impl fmt::Display for TaskArray {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |&(first, last): &(u32, u32)| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        let mut items: Vec<String> = self.runs.iter().take(RUNS_SHOWN_MAX).map(show).collect();
        if self.runs.len() > RUNS_SHOWN_MAX {
            items.pop();
            items.push("...".into());
            items.extend(self.runs.last().map(show));
        }
        if items.is_empty() {
            items.push(format!("{}-{}", self.first, self.last));
        }
        f.write_str(&items.join(","))?;
        if self.step != 1 {
            write!(f, ":{}", self.step)?;
        }
        self.max_concurrent.iter().try_for_each(|count| write!(f, "%{count}"))
    }
}

fn parse_number(digits: &str) -> Option<u32> {
    let is_numeric = !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    is_numeric.then(|| digits.parse().ok()).flatten()
}

const RUNS_SHOWN_MAX: usize = 6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrays_use_slurm_syntax() {
        for (text, count) in [("0-99%8", 100), ("0-99", 100), ("5-5", 1), ("0-90:10", 10), ("1-10:4%2", 3)] {
            let array: TaskArray = text.parse().unwrap();
            assert_eq!((array.task_count(), array.to_string().as_str()), (count, text));
            let indices = std::iter::successors(Some(array.first()), |index| array.next(*index));
            let indices: Vec<u32> = indices.collect();
            assert_eq!(indices.len(), count as usize);
            assert!(indices.iter().all(|index| array.contains(*index)), "{text}: {indices:?}");
        }
        let bad = [
            "",
            "9-0",
            "0-",
            "-1-4",
            "0-9%0",
            "0-9:0",
            "0-100000",
            "1-5,3",
            "0-99999,200000",
            "1,1",
            "1,",
            ",1",
            "1,2:3",
            "5:2",
            "0-9%",
            "0-4294967296",
            "+0-9",
        ];
        for bad in bad {
            assert!(bad.parse::<TaskArray>().is_err(), "{bad}");
        }
        for (text, range) in [("5", "5-5"), ("1,2,3", "1-3"), ("0,10,20%2", "0-20:10%2"), ("4,9", "4-9:5")] {
            assert_eq!(text.parse::<TaskArray>().unwrap().to_string(), range);
        }
        assert_eq!("0-99999".parse::<TaskArray>().unwrap().task_count(), ARRAY_TASKS_MAX);
    }

    #[test]
    fn lists_combine_indices_ranges_and_steps() {
        for (text, shown, indices) in [
            ("1,2,5", "1-2,5", &[1, 2, 5][..]),
            ("9,0-4:2,8%2", "0,2,4,8-9%2", &[0, 2, 4, 8, 9]),
            ("3,2,1", "1-3", &[1, 2, 3]),
            ("0,1,4294967295", "0-1,4294967295", &[0, 1, u32::MAX]),
            ("0-12:2,20", "0,2,4,6,8,...,20", &[0, 2, 4, 6, 8, 10, 12, 20]),
        ] {
            let array: TaskArray = text.parse().unwrap();
            assert_eq!(array.to_string(), shown);
            assert_eq!(array.indices().collect::<Vec<_>>(), indices);
            assert_eq!(array.task_count() as usize, indices.len());
            assert!((0..30).all(|index| array.contains(index) == indices.contains(&index)), "{text}");
        }
        assert_eq!("0-60000:2,60003".parse::<TaskArray>(), Err(ArrayError::TooManyRuns));
    }
}
