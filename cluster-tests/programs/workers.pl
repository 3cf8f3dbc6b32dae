# Forks as many workers as the argument says. Each computes until the file `stop` exists, and after each round prints its number,
# the round and a running total, so that a lost or repeated round shows in the output.
use strict;
use warnings;

$| = 1;
for my $worker (1 .. $ARGV[0]) {
    next if fork // die "fork: $!";
    my ($round, $total) = (0, 0);
    until (-e 'stop') {
        $total += $_ & 1 for 1 .. 1_000_000;
        print join(' ', $worker, ++$round, $total), "\n";
    }
    exit;
}
my $failed = 0;
$failed ||= $? while wait > 0;
exit($failed ? 1 : 0);
