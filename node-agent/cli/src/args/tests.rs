use clap::CommandFactory;

use super::*;

#[test]
fn clap_definition_is_consistent() {
    CliArgs::command().debug_assert();
}

#[test]
fn valid_command_lines_parse_and_invalid_ones_fail() {
    let parse = |line: &str| CliArgs::try_parse_from(line.split_whitespace());
    for good in [
        "homing init --name alpha --listen 10.0.0.1:7749",
        "homing join 10.0.0.1 HM1-a-b-c",
        "homing join 10.0.0.1 -",
        "homing join 10.0.0.1 --token-file /root/token",
        "homing agent --ports 7800-7900 --allow-root --run-dir /r --state-dir /s",
        "homing run -- ls -l --color",
        "homing run ls -l --json",
        "homing run --confine files --cpu-baseline x86-64-v2 -- render --confine x",
        "homing run --cpu-baseline v3 -- ls",
        "homing ps --json -w --all",
        "homing nodes --json --socket /x",
        "homing move 71 bravo --dry-run",
        "homing migrate 71 home --no-wait --timeout 3s",
        "homing move -j render n2",
        "homing testload --cpu 10s --mem 64M --dirty 8M --read 1M --write 1M --for 1m",
        "homing block",
        "homing unblock",
        "homing agent --owner root --owner 1000",
        "homing why 71",
        "homing pin 71",
        "homing reclaim",
        "homing bring",
        "homing bring bravo",
        "homing why bravo/71 alpha",
        "homing pin bravo/71",
        "homing best --mem 2G",
        "homing nproc --json",
        "homing run --cores all --report -- make",
        "homing drain bravo --no-wait",
        "homing expel bravo",
        "homing undrain bravo",
        "homing unpin 71",
        "homing agent --no-balance --cpus 0.5 --speed 1.2",
        "homing why 71 bravo --json",
        "homing doctor --json -q",
        "homing top --color never",
        "homing dev --nodes 3 --demo --for 10s",
        "homing dev --balance --demo",
        "homing dev --nodes 32",
        "homing dev --tui",
        "homing dev --balance",
        "homing token create --ttl 2h",
        "homing token list --json",
        "homing token revoke q7Zk4w",
        "homing events -f --json -v",
        "homing submit -- ls -l --json",
        "homing submit --name r --array 0-99%8 --priority 70 --after 1,2 --cpus 2 --mem 2G --home any ./sim",
        "homing submit --node n1,n2 --not-node n3 --time-limit 1h --retries 2 --env A=B --env C -- sim",
        "homing submit job.toml",
        "homing submit --batch lines --at-most 4",
        "homing jobs --all --json",
        "homing jobs 71 -w",
        "homing logs -f 71_3",
        "homing attach 71",
        "homing wait 71 render --timeout 3s",
        "homing kill -s STOP 71",
        "homing kill -s kill my_job",
        "homing kill --pid 131 132",
        "homing submit --name my_job --mem 4gb --time-limit 1:30:00 --array 1,2,3 ls -l",
        "homing hold 71",
        "homing submit --gpus 2 --resource fpga=1,matlab=2 -- sim",
        "homing agent --resource gpu=[0,3] --resource matlab=5",
        "homing queue show --json",
        "homing queue set --order priority --half-life 7d --mem-is-limit yes --default-mem 2G",
        "homing queue cap --user 1000 --cpus 8 --gpus none --mem default",
        "homing resume 71",
        "homing cancel 71 72",
        "homing cancel --all",
        "homing cancel --user root --state waiting,held --before 2h",
        "homing jobs --user 0 --state failed --since 1d",
        "homing jobs --since 2026-12-01 --before 2026-12-02T14:00",
        "homing logs --tail 5 71",
        "homing rerun 71 --failed --wait",
        "homing submit --wait --sbatch --time 10m --array 1,2,5-9 job.sh",
    ] {
        assert!(parse(good).is_ok(), "{good}: {}", parse(good).unwrap_err());
    }
    for bad in [
        "homing",
        "homing levitate",
        "homing queue set",
        "homing queue cap --user 1000",
        "homing queue cap --cpus lots",
        "homing run",
        "homing run --confine everything ls",
        "homing run --cpu-baseline v4 ls",
        "homing move bravo",
        "homing submit",
        "homing submit --batch lines -- ls",
        "homing submit --batch lines --array 0-1",
        "homing submit --at-most 4 -- ls",
        "homing submit --cpus -1 -- ls",
        "homing submit --array 9-0 -- ls",
        "homing submit --priority 101 -- ls",
        "homing join 10.0.0.1",
        "homing join 10.0.0.1 HM1-a-b-c --token-file /root/token",
        "homing logs",
        "homing cancel",
        "homing cancel --all 71",
        "homing cancel --state running 71",
        "homing jobs --state sleeping",
        "homing submit --time 10 ls",
        "homing submit --time 1h --time-limit 2h ls",
        "homing wait",
        "homing kill -s NONE 71",
        "homing move 71",
        "homing why bravo/",
        "homing testload --dirty 8M",
        "homing agent --owner nobody-of-this-name",
        "homing init --listen 0.0.0.0:7749",
        "homing init --name home",
        "homing ps --timeout soon",
        "homing ps -q -v",
        "homing agent --ports 9-8",
        "homing agent --cpus 0",
        "homing agent --speed fast",
        "homing dev --nodes 0",
        "homing dev --nodes 33",
    ] {
        assert!(parse(bad).is_err(), "{bad}");
    }
}

/// A mistyped option produces an error that names it and suggests the intended one.
#[test]
fn mistyped_option_is_not_taken_as_the_program() {
    for (line, wrong, right) in [
        ("submit --memory 4G -- true", "--memory", "--mem"),
        ("submit --cpu 2 -- true", "--cpu", "--cpus"),
        ("submit --zzz -- true", "--zzz", "-- --zzz"),
        ("submit --mem 1G --time-limt 3 true", "--time-limt", "--time-limit"),
        ("submit -x", "-x", "-- -x"),
        ("run --confined files ls", "--confined", "--confine"),
        ("run --json ls", "--json", "-- --json"),
    ] {
        let parsed = CliArgs::try_parse_from(["homing"].into_iter().chain(line.split(' ')));
        let message = parsed.unwrap_err().to_string();
        assert!(
            message.contains(&format!("'{wrong}'")) && message.contains(&format!("'{right}'")),
            "{line}: {message}"
        );
    }
    let command = |line: &str| match CliArgs::try_parse_from(["homing"].into_iter().chain(line.split(' '))) {
        Ok(CliArgs { verb: Verb::Submit(submit), .. }) => submit.command,
        Ok(CliArgs { verb: Verb::Run(run), .. }) => run.command,
        other => panic!("{line}: {other:?}"),
    };
    for (line, expected) in [
        ("submit -- --memory 4G", &["--memory", "4G"][..]),
        ("submit ls --memory -- -l --json", &["ls", "--memory", "--", "-l", "--json"]),
        ("submit --mem 1G ls --mem 2G", &["ls", "--mem", "2G"]),
        ("run -- -x", &["-x"]),
        ("run ls -q -- -v", &["ls", "-q", "--", "-v"]),
    ] {
        assert_eq!(command(line), expected, "{line}");
    }
}

#[test]
fn a_program_keeps_its_own_flags() {
    let cli = CliArgs::try_parse_from(["homing", "run", "--", "grep", "--json", "-q", "--", "x"]).unwrap();
    let Verb::Run(run) = cli.verb else { panic!("expected the run verb") };
    assert_eq!(run.command, ["grep", "--json", "-q", "--", "x"]);
}
