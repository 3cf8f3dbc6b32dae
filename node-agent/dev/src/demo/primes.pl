# Reads ranges of numbers from a TCP server and counts their primes by trial division. Each result goes to the standard
# output and to the server; that of a long range only when the server asks for it. When the server has no more ranges, it
# prints its totals.
use strict;

# On a slow machine, modules such as IO::Socket::INET take so long to compile that workers would migrate before they start
# working.
my ($AF_INET, $SOCK_STREAM) = (2, 1);
socket(my $server, $AF_INET, $SOCK_STREAM, 0) or die "cannot create a socket: $!\n";
connect($server, pack 'S n C4 x8', $AF_INET, $ENV{PORT}, 127, 0, 0, 1) or die "cannot connect: $!\n";
for my $handle ($server, \*STDOUT) { select $handle; $| = 1 }
print $server "$$\n";

my ($ranges, $total, $largest) = (0, 0, 0);
while (defined(my $range = <$server>)) {
    my ($from, $to, $is_long) = split ' ', $range;
    print $server "started\n" if $is_long;
    my $count = 0;
    NUMBER: for my $number ($from .. $to) {
        next if $number < 2;
        $number % $_ or next NUMBER for 2 .. sqrt $number;
        $count++;
        $largest = $number;
    }
    readline $server if $is_long;
    $ranges++;
    $total += $count;
    my $result = "worker $$: $count primes from $from to $to\n";
    print $result;
    print $server $result;
}
print "worker $$: $total primes in $ranges ranges, the largest is $largest\n";
