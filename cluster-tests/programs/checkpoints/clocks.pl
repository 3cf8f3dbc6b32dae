# Reads its clocks through the vDSO until the file `stop` exists. Then it prints the kernel's version and the content of
# a temporary file whose name it does not know, as they were before and are now.
use strict;
use POSIX 'uname';
use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC time sleep);

my ($name) = @ARGV;
sub write_file { open my $file, '>', $_[0] or die "$_[0]: $!"; print $file $_[1] }
sub report { join ' ', (uname)[2] =~ /^(\d+\.\d+)/, `cd /tmp && cat $name-*` }

system "cd /tmp && echo kept >$name-\$\$";
my $report = report;
my $last = clock_gettime(CLOCK_MONOTONIC);
write_file "$name.pid", "$$\n";
my $is_last;
until ($is_last) {
    $is_last = -e 'stop';
    sleep 0.05;
    my $now = clock_gettime(CLOCK_MONOTONIC);
    $now > $last or die "the monotonic clock went from $last to $now";
    abs(time - `date +%s`) < 60 or die 'the time of day is wrong' if $is_last;
    $last = $now;
}
print $report, report;
