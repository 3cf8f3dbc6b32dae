//! Network traffic between a migrated program and outside clients, and between nodes during a migration.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Backend, LabNode, Program, Stay, Work, turn_off_recovery};
use cluster_tests::programs::GuestProgram;
use cluster_tests::support::{WAIT_TIMEOUT, cluster, is_endurance, migrate, wait_for};
use ring::digest::{Context, SHA256};
use tempfile::TempDir;

/// An echo server that finally prints the number of bytes received and their checksum.
const SERVER: &str = r#"
use IO::Socket::INET; use Digest::SHA;
my $listener = IO::Socket::INET->new(LocalPort => $ARGV[0], Listen => 1, ReuseAddr => 1) or die "listen: $!";
$| = 1; print "listens\n";
my $client = $listener->accept or die "accept: $!";
my ($sum, $count) = (Digest::SHA->new(256), 0);
while (my $got = sysread $client, my $data, 65536) {
    $sum->add($data); $count += $got;
    for (my $sent = 0; $sent < $got;) { $sent += syswrite($client, $data, $got - $sent, $sent) // die "send: $!" }
}
print "$count ", $sum->hexdigest, "\n";
"#;

/// The client runs on the test machine, outside the cluster. It connects once, before the first migration.
pub(crate) fn an_external_connection_survives_ten_migrations(backend: Backend) {
    let lab = cluster(backend, 3);
    let server = Program::new("perl").args(&["-e", SERVER, PORT]);
    let server = lab.node(1).exec(&server).unwrap();
    server.wait_for_output(WAIT_TIMEOUT, |output| output == b"listens\n").unwrap();
    let address = (lab.node(1).address(), PORT.parse().unwrap());
    let client = EchoClient::start(TcpStream::connect(address).unwrap());
    for (number, to) in ["n2", "n3", "home"].into_iter().cycle().take(MOVES).enumerate() {
        let before = client.received();
        migrate(&lab, server.pid(), to);
        if to != "home" {
            let guest = lab.nodes().iter().find(|node| node.name() == to).unwrap();
            Stay::verify(server.outer_pid(), guest, Work::Waits, WAIT_TIMEOUT).unwrap();
        }
        wait_for(&format!("more echoed data after migration {}", number + 1), || client.received() > before);
    }
    let (sent, sums) = client.finish(if is_endurance() { 100 << 20 } else { 16 << 20 });
    let [sent_sum, received_sum] = sums;
    assert_eq!(received_sum, sent_sum, "the echoed data differs from the data sent");
    let finished = server.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    assert_eq!(
        finished.text(),
        format!("listens\n{sent} {sent_sum}"),
        "the server received different data than was sent"
    );
    println!("{MOVES} migrations, {sent} bytes in each direction on one connection");
}

/// A client that sends continuously, checksums the echoed data and exposes its progress.
struct EchoClient {
    stream: TcpStream,
    stop_after_bytes: Arc<AtomicU64>,
    received: Arc<AtomicU64>,
    broken: Arc<AtomicBool>,
    writer: thread::JoinHandle<(u64, String)>,
    reader: thread::JoinHandle<(u64, String)>,
}

impl EchoClient {
    fn start(stream: TcpStream) -> EchoClient {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let (stop_after_bytes, received) = (Arc::new(AtomicU64::new(u64::MAX)), Arc::new(AtomicU64::new(0)));
        let broken = Arc::new(AtomicBool::new(false));
        let writer = {
            let (mut stream, stop_after_bytes) = (stream.try_clone().unwrap(), Arc::clone(&stop_after_bytes));
            thread::spawn(move || {
                let (mut sum, mut sent) = (Context::new(&SHA256), 0);
                let mut noise: u64 = 20_260_101;
                while sent < stop_after_bytes.load(Ordering::Relaxed) {
                    let chunk: Vec<u8> = std::iter::repeat_with(|| next_random_word(&mut noise))
                        .take(CHUNK_WORDS)
                        .flatten()
                        .collect();
                    stream.write_all(&chunk).expect("cannot write to the connection");
                    sum.update(&chunk);
                    sent += chunk.len() as u64;
                    thread::sleep(CHUNK_INTERVAL);
                }
                stream.shutdown(Shutdown::Write).expect("cannot shut down the connection");
                (sent, hex(sum))
            })
        };
        let reader = {
            let (mut stream, received, broken) =
                (stream.try_clone().unwrap(), Arc::clone(&received), Arc::clone(&broken));
            thread::spawn(move || {
                let (mut sum, mut buffer) = (Context::new(&SHA256), vec![0; 64 << 10]);
                loop {
                    let count = stream.read(&mut buffer).unwrap_or_else(|error| {
                        broken.store(true, Ordering::Relaxed);
                        panic!("the connection broke: {error}")
                    });
                    if count == 0 {
                        return (received.load(Ordering::Relaxed), hex(sum));
                    }
                    sum.update(&buffer[..count]);
                    received.fetch_add(count as u64, Ordering::Relaxed);
                }
            })
        };
        EchoClient { stream, stop_after_bytes, received, broken, writer, reader }
    }

    fn received(&self) -> u64 {
        assert!(!self.broken.load(Ordering::Relaxed), "the connection broke");
        self.received.load(Ordering::Relaxed)
    }

    /// Waits until at least `bytes_min` bytes were sent. Returns the byte count and the checksums of both directions.
    fn finish(self, bytes_min: u64) -> (u64, [String; 2]) {
        self.stop_after_bytes.store(bytes_min, Ordering::Relaxed);
        let (sent, sent_sum) = self.writer.join().unwrap();
        let (received, received_sum) = self.reader.join().unwrap();
        drop(self.stream);
        assert_eq!(received, sent, "bytes were lost or duplicated");
        (sent, [sent_sum, received_sum])
    }
}

/// Pages go directly from guest to guest; home only coordinates the migration.
pub(crate) fn pages_bypass_home_in_a_migration_between_guests() {
    // Recovery points do go to home.
    turn_off_recovery();
    let (lab, directory) = (cluster(Backend::Namespaces, 3), TempDir::new().unwrap());
    let program = GuestProgram::Memhash.build(directory.path()).unwrap();
    lab.node(1).install(&program, "/tmp/memhash").unwrap();
    let program = Program::new("/tmp/memhash").args(&[&HEAP_MIB.to_string(), "100000"]);
    let running = lab.node(1).exec(&program).unwrap();
    // Once the program has reported its first pass, every page is filled.
    running
        .wait_for_output(WAIT_TIMEOUT, |output| output.iter().filter(|&&byte| byte == b'\n').count() > 1)
        .unwrap();
    migrate(&lab, running.pid(), "n2");
    for to in ["n3", "n2", "n3"] {
        let before = [traffic(lab.node(1)), traffic(lab.node(2))];
        migrate(&lab, running.pid(), to);
        let [home, guest] = [traffic(lab.node(1)) - before[0], traffic(lab.node(2)) - before[1]];
        let image = HEAP_MIB << 20;
        println!("migration to {to}: {home} bytes of traffic at home, {guest} at n2, heap of {image} bytes");
        assert!(guest > image, "traffic at n2 is less than the heap size: {guest} bytes");
        assert!(home * 20 < image, "too much traffic at home: {home} bytes for a heap of {image}");
    }
    let guest = lab.node(3);
    Stay::verify(running.outer_pid(), guest, Work::Computes, WAIT_TIMEOUT).unwrap();
}

/// Returns the bytes that a node has sent and received so far, according to its kernel.
fn traffic(node: &LabNode) -> u64 {
    let (received, sent) = node.network_bytes();
    (received + sent) as u64
}

fn next_random_word(noise: &mut u64) -> [u8; 8] {
    *noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*noise ^ (*noise >> 32)).to_le_bytes()
}

fn hex(sum: Context) -> String {
    sum.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

const PORT: &str = "9000";
const MOVES: usize = 10;

/// Number of eight-byte words per write.
const CHUNK_WORDS: usize = 4096;

/// Pause between writes. It caps the rate at 16 MiB/s, which leaves CPU time for the migrations.
const CHUNK_INTERVAL: Duration = Duration::from_millis(2);

const HEAP_MIB: u64 = 64;
