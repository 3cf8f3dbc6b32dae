# shellcheck shell=bash disable=SC2016
# Programs that ignore the count that a write returns, blocked by slow readers.
prepare() {
    seq 200000 >numbers
    echo 'while (sysread STDIN, $data, 32768) { print $data; select undef, undef, undef, 0.01 }' >slow.pl
}

run() {
    perl -e 'syswrite STDOUT, $_ x (100000 * $_) for 1 .. 5' | perl slow.pl | sha256sum
    parallel --will-cite --pipe --keep-order --jobs 2 --block 400k 'perl slow.pl | sha256sum' <numbers
}
