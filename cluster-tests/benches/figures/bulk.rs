//! Measures memory transfer throughput, compared with plain TCP and TCP with TLS on the same link.

use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result, prefault_memory};
use crate::peers::{self, BulkTransport};
use crate::sample::Sample;
use crate::table::{Row, Section, Unit};

/// Migrates a large heap to a guest and back, alternating with TCP transfers of the same size between the same nodes.
pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let mebibytes = bench.pick(256, 1024);
    let bytes = (mebibytes << 20) as u64;
    let (mut outbound, mut back, mut tcp, mut tls) =
        (Sample::default(), Sample::default(), Sample::default(), Sample::default());
    let mut rows = Vec::new();
    for (content, random) in [("incompressible", "4096"), ("half-compressible", "2048")] {
        let (mut sent, mut resident) = (Sample::default(), Sample::default());
        prefault_memory(mebibytes * 2);
        let program = bench.start_managed(BenchProgram::Ticks, &[&mebibytes.to_string(), "0", random])?;
        for _ in 0..bench.pick(2, 3) {
            let report = bench.migrate(&program, "n2")?;
            sent.push(report.bytes_sent as f64 / 1e6);
            resident.push(report.bytes_resident as f64 / 1e6);
            let rate = |total_us: u64| bytes as f64 / total_us as f64;
            let home = bench.migrate(&program, "home")?;
            if random == "4096" {
                outbound.push(rate(report.total_us));
                back.push(rate(home.total_us));
                tcp.push(peers::bulk(bench, BulkTransport::Tcp, bytes)?);
                tls.push(peers::bulk(bench, BulkTransport::Tls, bytes)?);
            }
        }
        let what = format!("data sent, {content} heap");
        rows.push(Row::new(what, Unit::Megabytes, sent).against("resident", &resident));
    }
    let speed = |what: &str, values: &Sample| Row::new(what, Unit::MegabytesPerSecond, values.clone());
    let mut all = vec![
        speed("home -> B, whole migration", &outbound).against("TCP", &tcp),
        speed("home -> B, whole migration", &outbound).against("TCP with TLS", &tls),
        speed("B -> home, whole migration", &back).against("TCP", &tcp),
        speed("B -> home, whole migration", &back).against("TCP with TLS", &tls),
    ];
    all.append(&mut rows);
    Ok(Section { name: "Memory transfer throughput", rows: all })
}
