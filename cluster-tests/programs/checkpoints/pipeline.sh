#!/bin/bash
# Pipes, a process substitution, a here-string, a background job and many short commands.
set -o pipefail
sort input | gzip | gunzip | awk '{ sum += $1 } END { print sum }' >sum &
while read -r line; do
    echo "$line $(tr 0-9 a-j <<<"$line" | cksum)"
done < <(head -120 input) | sort -r | cksum
wait $!
cat sum
