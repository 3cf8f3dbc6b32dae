//! Tests of damaged files, and of those of each released format.

use std::io::Write;

use fuzzing::{Outcome, target};

use super::*;

/// A checkpoint of `sh -c 'sleep 1000 | cat'` in the first format.
const FORMAT_1: &[u8] = include_bytes!("../../formats/1");

/// The same with the owners of its files.
const FORMAT_2: &[u8] = include_bytes!("../../formats/2");

fn file_with(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn read_whole(file: &File) -> Result<Description, FormatError> {
    let checkpoint = CheckpointFile::open(file.try_clone().unwrap())?;
    checkpoint.verify(|_| {}).map(|()| checkpoint.description)
}

fn encoded_description(file: &[u8]) -> &[u8] {
    &file[to_usize(CONTENT_OFFSET + read_whole(&file_with(file)).unwrap().content_bytes())..]
}

#[test]
fn each_format_opens_whole() {
    for (file, is_format_1) in [(FORMAT_1, true), (FORMAT_2, false)] {
        let description = read_whole(&file_with(file)).unwrap();
        let names: Vec<&str> = description.processes.iter().map(|process| process.name.as_str()).collect();
        assert_eq!((names, description.is_format_1()), (vec!["sh", "sleep", "cat"], is_format_1));
        assert!(
            is_format_1
                || description
                    .used_paths()
                    .all(|path| description.owners.contains_key(&path.to_owned().into()))
        );
        // A field that has been renamed or removed would be missing here. An added one is omitted at its default.
        assert!(encode(&description).unwrap() == encoded_description(file));
    }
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
    let (file, description_at) = (file_with(FORMAT_1), FORMAT_1.len() - encoded_description(FORMAT_1).len());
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
fn a_description_that_expands_is_refused_without_being_decoded() {
    let count = 2_u32 << 20;
    let lists =
        [(&b"\x81\xa3cpu\x81\xa5flags"[..], 0xa0), (b"\x81\xa5areas", 0x90), (b"\x81\xa5files", 0x80)];
    for (field, empty) in lists {
        let encoded = [field, &[0xdd], &count.to_be_bytes(), &vec![empty; count as usize]].concat();
        let peak = fuzzing::peak_allocation(|| {
            assert!(decode(&encoded).unwrap_err().to_string().contains("too many values"));
        });
        assert!(peak < 1 << 20, "{peak}");
    }
}

#[test]
fn a_description_with_a_million_ranges_can_be_read_again() {
    let mut description = read_whole(&file_with(FORMAT_1)).unwrap();
    description.areas[0].ranges = (0..1 << 20).map(|page| (page << 12, 4096)).collect();
    assert!(expansion::decoded_bytes(&encode(&description).unwrap()).unwrap() < 32 << 20);
}

#[test]
fn descriptions_survive_fuzzing() {
    let valid = || vec![("pipeline", encoded_description(FORMAT_1).to_vec())];
    target!("descriptions").for_user_input().valid_inputs(valid).length_max(1 << 17).run(|input| {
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
