//! Writes numbered records to a file, a pipe (standard output) and a TCP connection to itself. It then reads the file
//! and the connection back and checks that no record is missing, duplicated or out of order.
//!
//! usage: `ledger FILE [RECORDS [ENOUGH [PAUSE_MS]]]`. FILE must not exist, and is removed on success. The program stops early
//! once the file ENOUGH exists, and pauses after each record.
#![forbid(unsafe_code)]

use std::fs::{self, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |index: usize, default| args.get(index).map_or(Ok(default), |text| text.parse());
    let (Some(file), Ok(records), Ok(pause_ms @ 1..)) = (args.first(), number(1, 900), number(3, 1)) else {
        eprintln!("ledger: usage: ledger FILE [RECORDS [ENOUGH [PAUSE_MS]]]");
        return ExitCode::from(2);
    };
    match write_and_verify(file, records, args.get(2).map(Path::new), pause_ms) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("wrong: {error}");
            ExitCode::FAILURE
        }
    }
}

fn write_and_verify(file: &str, records: u64, stop_file: Option<&Path>, pause_ms: u64) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut connection = TcpStream::connect(listener.local_addr()?)?;
    let (peer, _) = listener.accept()?;
    let reader = thread::spawn(move || verify_records("connection", BufReader::new(peer)));
    let mut ledger = OpenOptions::new().create_new(true).append(true).open(file)?;
    let mut pipe = io::stdout();
    let mut written = 0;
    for number in 1..=records {
        let line = record(number);
        ledger.write_all(line.as_bytes())?;
        pipe.write_all(line.as_bytes())?;
        connection.write_all(line.as_bytes())?;
        written = number;
        if number % STOP_CHECK_MS.div_ceil(pause_ms) == 0 && stop_file.is_some_and(Path::exists) {
            break;
        }
        thread::sleep(Duration::from_millis(pause_ms));
    }
    drop(connection);
    let sent = reader.join().map_err(|_| io::Error::other("the reading thread panicked"))??;
    let stored = verify_records("file", BufReader::new(fs::File::open(file)?))?;
    for (source, found) in [("connection", sent), ("file", stored)] {
        if found != written {
            return Err(io::Error::other(format!(
                "{source}: read {found} records, but {written} were written"
            )));
        }
    }
    println!("end {written}");
    fs::remove_file(file)
}

/// Verifies the content and order of the records and returns their number.
fn verify_records(source: &str, lines: impl BufRead) -> io::Result<u64> {
    let mut last = 0;
    for line in lines.lines() {
        let (line, expected) = (line?, record(last + 1));
        if expected.strip_suffix('\n') != Some(&line) {
            return Err(io::Error::other(format!("{source}: read {line:?}, expected {expected:?}")));
        }
        last += 1;
    }
    Ok(last)
}

/// Builds a record. Lengths vary so that records do not line up with page or buffer boundaries.
fn record(number: u64) -> String {
    format!("record {number} {}\n", "x".repeat(usize::try_from(number % 37).unwrap_or_default()))
}

/// Sum of the pauses between two checks for the stop file.
const STOP_CHECK_MS: u64 = 50;
