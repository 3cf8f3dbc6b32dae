//! Remote shell for emulated machines: `serve PORT` runs inside one, `call ADDRESS:PORT UID PROGRAM [ARG...]` on the
//! host.
#![forbid(unsafe_code)]

use std::io;
use std::process::ExitCode;

use cluster_tests::lab::machines::{ExecRequest, call, serve};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run(&args) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("lab-shell: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[String]) -> io::Result<u8> {
    match args {
        [verb, port] if verb == "serve" => {
            serve(port.parse().map_err(io::Error::other)?)?;
            Ok(0)
        }
        [verb, address, id, args @ ..] if verb == "call" => {
            let request = ExecRequest { id: id.parse().map_err(io::Error::other)?, args: args.to_vec() };
            let code = call(address.parse().map_err(io::Error::other)?, &request)?;
            Ok(u8::try_from(code).unwrap_or(u8::MAX))
        }
        _ => Err(io::Error::other("usage: lab-shell serve PORT | call ADDRESS:PORT UID PROGRAM [ARG...]")),
    }
}
