//! Fuzz test of job files.

use fuzzing::{Decoder, Outcome, target};

#[test]
fn job_files_of_users() {
    let valid = || {
        let file = "command = [\"sim\"]\narray = \"0-9%2\"\nafter = [7, \"x\"]\n[env]\nMODE = \"fast\"\n";
        vec![
            ("whole".to_owned(), file.as_bytes().to_vec()),
            ("line".to_owned(), b"command = 'a | b'".to_vec()),
        ]
    };
    let read: Decoder = Box::new(|input| {
        let text = String::from_utf8_lossy(input);
        Outcome::from_result(&crate::jobs::fuzz_job_file(&text))
    });
    target!("job-files").valid_inputs(valid).length_max(64 << 10).run(read);
}
