//! The `homing` binary for the lab. It is duplicated here because cargo builds a package's binaries only for that
//! package's own tests.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    cli::main(std::env::args_os(), build_version::with_commit!())
}
