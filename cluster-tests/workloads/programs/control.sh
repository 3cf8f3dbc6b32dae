# xargs of pure computation, which shows what the harness can reach.
debian_packages="perl"

prepare() {
    seq 8 >list
    cat >sum.pl <<'END'
my $sum = $ARGV[0];
$sum = ($sum * 31 + $_) % 1000003 for 1 .. 40e6 * $ENV{SCALE};
open my $out, '>', "out$ARGV[0]" or die $!;
print $out "$sum\n";
END
}

command="xargs -a list -n1 -P8 perl sum.pl"

result() { cat out?; }
