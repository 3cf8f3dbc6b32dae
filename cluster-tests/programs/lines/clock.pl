# Reads the clock until it has advanced a little, writes a line, and repeats. `clock.pl LINES FILE` stops after LINES lines,
# or when FILE exists.
use strict;
use warnings;
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC);

my ($lines, $enough) = @ARGV;
my ($last, $value) = (clock_gettime(CLOCK_MONOTONIC), 1);
$| = 1;
for my $line (1 .. $lines) {
    my ($until, $readings) = ($last + 0.005, 0);
    while ($last < $until) {
        my $now = clock_gettime(CLOCK_MONOTONIC);
        my @date = localtime;
        die "wrong: the clock went from $last to $now\n" if $now < $last;
        die "wrong: the clock stands still at $now\n" if ++$readings > 1e8;
        die "wrong: the year $date[5]\n" if $date[5] < 120;
        $last = $now;
    }
    $value = ($value * 1103515245 + 12345) % 2**31;
    print "$line $value\n";
    last if -e $enough;
}
print "end\n";
