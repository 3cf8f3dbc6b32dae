//! Fuzzes the command line, and the parsers of its values.

use std::ffi::OsString;
use std::fmt::Debug;
use std::os::unix::ffi::OsStringExt;

use clap::{CommandFactory, FromArgMatches};
use cluster::queue::{self, TaskArray, TaskId};
use fuzzing::{Decoder, Outcome, choice, choice_input, target};
use job_options::slurm::clock;
use machine::address::HostPort;
use ports::names::PortName;
use ports::users::TrustRule;

use crate::args::{CliArgs, Verb};
use crate::process_name::ProcessName;
use crate::run::cores;
use crate::values::{self, MemorySize, PointInTime};
use crate::warden_args::WardenSubcommand;

#[test]
fn command_lines_survive_fuzzing() {
    let valid = [
        "submit --array 1,5-9%2 --node a,b --after 1,x --mem 1G --time 1h --signal USR1@2m --begin noon --resource a=1 b",
        "update 7_[1-3] --time-limit none --priority 9 --begin 2h --mem 512M",
        "kill -s usr1 7_[0-90:10] n1/4",
        "jobs 7_[1,2] --state done,held --since 2026-03-01T14:00+09:00 --user 0",
        "cancel 7 a_b",
        "run --cores 4 --cpu-baseline v3 -- a",
        "queue cap --cpus 4 --mem none",
        "queue label far n1,n2",
        "move n1/7 home --timeout 1m",
        "init --servers 3 --uses 2 --listen [fd00::1]:7749",
        "agent --ports 7750-8749 --cpus 0.5 --resource gpu=[0,3]",
        "port send n1/ana/cache a",
    ];
    let valid =
        || valid.iter().enumerate().map(|(at, line)| (at.to_string(), line.as_bytes().to_vec())).collect();
    let extreme = [
        format!("cancel {}", "1_[0-99999] ".repeat(9000)),
        format!("cancel {}", "1_[0-99998,0] ".repeat(9000)),
        format!("cancel {}1_[0-99999]", "0".repeat(100_000)),
    ];
    let mut command = CliArgs::command();
    let target = target!("command-lines").for_user_input().valid_inputs(valid).extreme_inputs(extreme);
    target.dictionary(WORDS).run(|input| {
        let words = input.split(|byte| *byte == b' ').map(|word| OsString::from_vec(word.to_vec()));
        let words: Vec<OsString> = std::iter::once("homing".into()).chain(words).collect();
        let is_warden = WardenSubcommand::parse_alone(&words).is_some();
        let parsed =
            command.try_get_matches_from_mut(words).and_then(|matches| CliArgs::from_arg_matches(&matches));
        let jobs = match parsed.map(|args| args.verb) {
            Err(error) => return Outcome::refused(&(error.kind(), is_warden)),
            Ok(Verb::Jobs(args)) => args.jobs,
            Ok(Verb::Cancel(args)) => args.jobs,
            Ok(Verb::Update(args)) => args.jobs,
            Ok(Verb::Kill(args)) => args.with_leading_signal().map(|args| args.jobs).unwrap_or_default(),
            Ok(verb) => return Outcome::accepted(&verb),
        };
        Outcome::from_result(
            &values::expand_task_ranges(jobs).map(|ids| ids.len()).map_err(|failure| failure.code),
        )
    });
}

/// This reaches more values in a second than a whole command line does.
#[test]
fn values_survive_fuzzing() {
    fn of<T: Debug + 'static, E: 'static>(parse: fn(&str) -> Result<T, E>) -> Decoder {
        Box::new(move |input| Outcome::from_result(&parse(&String::from_utf8_lossy(input)).map_err(drop)))
    }
    let parsers = [
        ("1-01:30:00", of(job_options::values::parse_limit)),
        ("1h 30.5m", of(values::parse_duration)),
        ("1.5 GiB", of(str::parse::<MemorySize>)),
        ("2026-03-01T14:00+09:00", of(str::parse::<PointInTime>)),
        ("2027-03-01T18:00", of(|text| clock::parse(text, 1 << 40, true).map(clock::format).ok_or(()))),
        ("9,0-4:2,8%2", of(|text| text.parse::<TaskArray>().map(|array| (array.to_string(), array.nth(2))))),
        ("71_3", of(str::parse::<TaskId>)),
        ("gpu=[0, GPU-a1]", of(values::parse_resource_offer)),
        ("[fd00::1]:7749", of(values::parse_listen_address)),
        ("alpha.lab.example:7749", of(HostPort::parse)),
        ("Alpha_2.lab", of(values::parse_valid_node)),
        ("alpha/4711", of(str::parse::<ProcessName>)),
        ("bravo:2000-2999", of(str::parse::<TrustRule>)),
        ("ana/cache", of(|text| PortName::try_from(text.to_owned()))),
        ("big-mem", of(|text| queue::check_label(text).and(queue::check_name(text)))),
        ("~/a", of(crate::tilde::expand)),
        ("ks -j4 -- A=b", of(|text| Ok::<_, ()>(cores::has_jobs_option(text)))),
        ("ks -- A=b", of(|text| Ok::<_, ()>(cores::with_make_option(text, "-j4").len()))),
        ("[build]\njobs = 2", of(|text| Ok::<_, ()>(cores::has_key(text, "jobs")))),
    ];
    let samples = parsers.each_ref().map(|(sample, _)| *sample);
    let valid =
        || (0..).zip(samples).map(|(at, text)| (at.to_string(), choice_input(at, text.as_bytes()))).collect();
    let target = target!("values").for_user_input().valid_inputs(valid);
    target.dictionary(WORDS).run(choice(parsers.map(|(_, parser)| parser)));
}

const WORDS: &[&[u8]] = &[
    b" ",
    b" --",
    b",",
    b"-",
    b":",
    b".",
    b"=",
    b"%",
    b"_[0-99999]",
    b"\xc3\xa4",
    b"0000000000",
    b"9999-12-31",
    b"years",
    b"ns",
    b"EiB",
    b"now+",
];
