//! The small programs that the tests start. All exit when the file `stop` appears in their working directory.
//!
//! That directory exists at home only, so a worker that is away sees the file only if its calls are forwarded.

use cluster_tests::lab::{LabNode, homing};
use cluster_tests::programs::WorkerProgram;
use tempfile::TempDir;

/// Installs the programs and a link to `homing` in [`DIRECTORY`].
pub(crate) fn install(node: &LabNode) {
    node.run(&["mkdir", "-p", "-m", "755", DIRECTORY]).unwrap();
    node.run(&["ln", "-s", &homing().unwrap().to_string_lossy(), &format!("{DIRECTORY}/homing")]).unwrap();
    for (name, text) in [("idle", IDLE), ("compute", COMPUTE), ("mapped", MAPPED)] {
        let path = format!("{DIRECTORY}/{name}");
        node.write_file(&path, text.as_bytes()).unwrap();
        node.run(&["chmod", "755", &path]).unwrap();
    }
}

/// Compiles a program and installs it in [`DIRECTORY`].
pub(crate) fn install_compiled(node: &LabNode, program: WorkerProgram) {
    let directory = TempDir::new().unwrap();
    node.install(&program.build(directory.path()).unwrap(), &format!("{DIRECTORY}/{}", program.name()))
        .unwrap();
}

/// Directory of the programs, which comes first in the `PATH` of every test command.
pub(crate) const DIRECTORY: &str = "/tmp/bin";

/// `idle NAME [MIB]` fills that much memory, writes its PID to `NAME.pid` and sleeps.
const IDLE: &str = r#"#!/usr/bin/perl
my ($name, $mebibytes) = @ARGV;
my $memory = 'x';
$memory x= $mebibytes << 20;
open my $file, '>', "$name.pid" or die "$name.pid: $!";
print $file "$$\n";
close $file;
select undef, undef, undef, 0.2 until -e 'stop';
"#;

/// `compute SEED` writes its PID to `SEED.pid` and repeats one computation, so its output does not depend on how long it ran.
const COMPUTE: &str = r#"#!/usr/bin/perl
my ($seed) = @ARGV;
open my $file, '>', "$seed.pid" or die "$seed.pid: $!";
print $file "$$\n";
close $file;
sub round { my $x = $seed; $x = $x * 48271 % 2147483647 for 1 .. 1_000_000; $x }
my $result = round();
round() == $result or die "worker $seed: two rounds differ" until -e 'stop';
print "$seed $result\n";
"#;

/// `mapped NAME` computes with a file mapped shared and writable, which prevents migration. It writes its PID to `NAME.pid`.
const MAPPED: &str = r"#!/usr/bin/python3
import mmap, os, pathlib, sys
pathlib.Path(sys.argv[1] + '.data').write_bytes(bytes(4096))
with open(sys.argv[1] + '.data', 'r+b') as file, mmap.mmap(file.fileno(), 0) as memory:
    pathlib.Path(sys.argv[1] + '.pid').write_text(f'{os.getpid()}\n')
    while not os.path.exists('stop'):
        memory[0] = sum(range(1_000_000)) % 256
";
