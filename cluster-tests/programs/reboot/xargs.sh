#!/bin/sh
# A pipeline whose workers announce themselves, and then wait until the file `go` exists.
# shellcheck disable=SC2016
seq 4 | xargs -P2 -n1 perl -le '
    mkdir "workers/$$";
    select undef, undef, undef, 0.2 until -e "go";
    print $ARGV[0] * 10 + $_ for 1 .. 6' | sort -n
