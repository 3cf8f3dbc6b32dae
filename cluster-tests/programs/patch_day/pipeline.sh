#!/bin/sh
# A pipeline. It takes two steps a second until the file `hurry` exists.
step=0
while [ "$step" -lt 3000 ]; do
    step=$((step + 1))
    echo "$step"
    [ -e hurry ] || { echo "$step" >>pipeline.trace && sleep 0.5; }
done | awk '{ print $1, sum += $1 * $1 % 97 }' | tr 0-9 a-j
id -un
