//! Baselines for comparison: processes that exchange messages or bytes over TCP or QUIC on the same machine.
//!
//! Each is this same executable, started again with [`PEER`] as its first argument.

mod bulk;
mod ping;
mod ports;
mod quic;
mod tls;

pub(crate) use bulk::bulk;
pub(crate) use ping::ping_pong;
pub(crate) use ports::CERTIFICATE;
pub(crate) use quic::quic_ping_pong;
pub(crate) use tls::TLS_SERVER_NAME;

use crate::fixture::Result;

/// First argument that makes this executable act as a baseline peer.
pub(crate) const PEER: &str = "peer";

/// Runs the baseline peer that the arguments select.
pub(crate) fn run_peer(args: &[String]) -> Result<()> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["echo", request, reply, ip] => ping::echo(tls::accept(ip)?, request.parse()?, reply.parse()?),
        ["ping", request, reply, count, addr, certificate] => {
            ping::ping(tls::connect(addr, certificate)?, request.parse()?, reply.parse()?, count.parse()?)
        }
        ["quic-echo", reply, ip] => quic::echo(ip, reply.parse()?),
        ["quic-ping", request, count, ip] => quic::ping(ip, request.parse()?, count.parse()?),
        ["tls-sink", ip] => bulk::receive_bulk(tls::accept(ip)?),
        ["tls-source", bytes, addr, certificate] => {
            bulk::send_bulk(tls::connect(addr, certificate)?, bytes.parse()?)
                .map(|seconds| println!("{seconds}"))
        }
        _ => ports::run_peer(&args),
    }
}
