//! Tests of damaged files, and of those of each released format.

use std::io::Write;

use fuzzing::{Outcome, target};

use super::*;

/// A checkpoint of `sh -c 'sleep 1000 | cat'` in the first format.
const FORMAT_1: &[u8] = include_bytes!("../../formats/1");

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn read_whole(file: &File) -> Result<Description, FormatError> {
    let checkpoint = CheckpointFile::open(file.try_clone().unwrap())?;
    checkpoint.verify(|_| {}).map(|()| checkpoint.description)
}

fn encoded_description() -> &'static [u8] {
    &FORMAT_1[to_usize(CONTENT_OFFSET + read_whole(&file_with(FORMAT_1)).unwrap().content_bytes())..]
}

#[test]
fn format_1_opens_whole() {
    let description = read_whole(&file_with(FORMAT_1)).unwrap();
    let names: Vec<&str> = description.processes.iter().map(|process| process.name.as_str()).collect();
    assert_eq!(names, ["sh", "sleep", "cat"]);
    // A field that has been renamed or removed would be missing here. An added one is omitted at its default.
    assert!(encode(&description).unwrap() == encoded_description());
}

#[test]
fn every_truncation_is_refused() {
    let file = file_with(FORMAT_1);
    let peak = fuzzing::peak_allocation(|| {
        for length in (0..FORMAT_1.len() as u64).rev() {
            file.set_len(length).unwrap();
            let error = read_whole(&file).unwrap_err();
            assert!(
                matches!(error, FormatError::Truncated { .. } | FormatError::NotACheckpoint),
                "{length}: {error}"
            );
        }
    });
    assert!(peak < fuzzing::ALLOCATED_MAX, "{peak}");
}

#[test]
fn every_bit_flip_is_refused() {
    let (file, description_at) = (file_with(FORMAT_1), FORMAT_1.len() - encoded_description().len());
    let parts = [
        0..to_usize(CONTENT_OFFSET),
        to_usize(CONTENT_OFFSET)..description_at,
        description_at..FORMAT_1.len(),
    ];
    let peak = fuzzing::peak_allocation(|| {
        for (seed, part) in (0..1200_u64).zip(parts.iter().cycle()) {
            let random = to_usize(content::digest(0, &seed.to_le_bytes()));
            // The first flips hit every word of the header that has a meaning.
            let at = if seed < 40 { to_usize(seed) } else { part.start + random / 8 % part.len() };
            file.write_all_at(&[FORMAT_1[at] ^ 1 << (random % 8)], at as u64).unwrap();
            assert!(read_whole(&file).is_err(), "seed {seed}, byte {at}");
            file.write_all_at(&FORMAT_1[at..=at], at as u64).unwrap();
        }
    });
    assert!(peak < fuzzing::ALLOCATED_MAX, "{peak}");
    read_whole(&file).unwrap();
}

#[test]
fn a_later_format_is_named() {
    let mut header: [[u8; 8]; HEADER_WORDS] = FORMAT_1.as_chunks().0[..HEADER_WORDS].try_into().unwrap();
    header[1] = (VERSION + 1).to_le_bytes();
    header[HEADER_WORDS - 1] = digest_of_header(&header).to_le_bytes();
    assert!(matches!(read_whole(&file_with(header.as_flattened())), Err(FormatError::TooNew(3))));
}

#[test]
fn descriptions() {
    let valid = || vec![("pipeline", encoded_description().to_vec())];
    target!("descriptions").valid_inputs(valid).length_max(1 << 17).run(|input| {
        let used = decode(input).map(|tree| {
            let index = content::ContentIndex::new(&tree.areas);
            index.for_each_part(0, &mut [0; 64], |_, _, _| Ok(())).unwrap();
            (
                tree.processes.iter().filter_map(|process| tree.parent_pid(process)).count(),
                tree.memory_bytes() > 0,
            )
        });
        Outcome::from_result(&used)
    });
}
