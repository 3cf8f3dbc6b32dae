//! The `homing` command.

fn main() -> std::process::ExitCode {
    cli::main(std::env::args_os(), build_version::with_commit!())
}
