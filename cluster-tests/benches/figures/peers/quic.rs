//! Round trips on one stream of the wardens' transport, without a program, a trap or a deputy.

use std::io::{Write, stdin};
use std::net::SocketAddr;
use std::time::Instant;

use cluster_tests::lab::{Program, User};
use tokio::task::{LocalSet, spawn_local, yield_now};
use transport::addr::KeyHash;
use transport::channel::StreamKind;
use transport::endpoint::{Executor, Options, PacketSize, WardenEndpoint};
use transport::identity::WardenKey;

use super::PEER;
use crate::fixture::{Bench, Result, WAIT_TIMEOUT};
use crate::sample::Sample;

/// Returns the median microseconds of `count` round trips between two new processes on `n2` and `n1`.
pub(crate) fn quic_ping_pong(
    bench: &Bench,
    request_bytes: usize,
    reply_bytes: usize,
    count: u32,
) -> Result<f64> {
    let start = |node, args: &[String]| -> Result<_> {
        let node = bench.lab.node(node);
        let peer = Program::new(std::env::current_exe()?).args(&[PEER]).user(User::Root);
        let running = node.exec(&peer.args(args).args(&[node.address().to_string()]))?;
        running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"\n"))?;
        Ok(running)
    };
    let mut client = start(2, &["quic-ping".into(), request_bytes.to_string(), count.to_string()])?;
    let mut server = start(1, &["quic-echo".into(), reply_bytes.to_string()])?;
    server.stdin().ok_or("the peer has no stdin")?.write_all(&client.output())?;
    server.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"ready\n"))?;
    client.stdin().ok_or("the peer has no stdin")?.write_all(&server.output())?;
    let output = client.finish(WAIT_TIMEOUT)?.text();
    server.finish(WAIT_TIMEOUT)?;
    Ok(output.lines().last().unwrap_or_default().parse()?)
}

/// Replies to each request until the connection closes.
pub(super) fn echo(ip: &str, reply_bytes: usize) -> Result<()> {
    run_endpoint(ip, async |endpoint, _, key| {
        endpoint.allow_peer(key);
        println!("ready");
        let connection = endpoint.accept().await.ok_or("the endpoint has closed")?;
        let (_, mut sender, mut receiver) = connection.accept().await.ok_or("the peer opened no stream")?;
        let reply = &*vec![7; reply_bytes].leak();
        while let Ok(Some(_)) = receiver.recv::<()>().await {
            sender.send_bytes(&(), reply.into()).await?;
        }
        Ok(())
    })
}

/// Prints the median of the round-trip times.
pub(super) fn ping(ip: &str, request_bytes: usize, count: u32) -> Result<()> {
    run_endpoint(ip, async |endpoint, address, key| {
        let connection = endpoint.connect(address, key).await?;
        let (mut sender, mut receiver) = connection.open(StreamKind::Calls).await?;
        let (request, mut times) = (&*vec![7; request_bytes].leak(), Sample::default());
        for _ in 0..count {
            let started = Instant::now();
            sender.send_bytes(&(), request.into()).await?;
            receiver.recv::<()>().await?.ok_or("the peer has closed the stream")?;
            times.push(started.elapsed().as_secs_f64() * 1e6);
        }
        println!("{}", times.median());
        endpoint.close().await;
        Ok(())
    })
}

/// Binds an endpoint, prints its address and key hash, reads those of the other side, and runs `work` with them.
fn run_endpoint(
    ip: &str,
    work: impl AsyncFnOnce(&WardenEndpoint, SocketAddr, KeyHash) -> Result<()>,
) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let options =
            Options { executor: Executor::Local, packet_size: PacketSize::Large, ..Options::default() };
        let endpoint = WardenEndpoint::bind(&WardenKey::generate()?, ip.parse()?, 0..=0, options)?;
        println!("{}", serde_json::to_string(&(endpoint.local_addr(), endpoint.key_hash()))?);
        let (address, key) = serde_json::from_str(&stdin().lines().next().ok_or("stdin is closed")??)?;
        // Spin, as wardens do between calls.
        spawn_local(async {
            loop {
                yield_now().await;
            }
        });
        work(&endpoint, address, key).await
    })
}
