# Programs that talk by pipes, some for each line, from a shell that reads the clock: `pipes.sh LINES FILE` writes as many lines,
# or until there is that file. Dates of two machines may differ a little.
set -eu -o pipefail
# Loading another locale is nine in ten of the files that the stages open, and an emulated home serves each one slowly.
export LC_ALL=C
lines=$1 enough=$2 last=$SECONDS
for ((line = 1; line <= lines; line++)); do
    printf '%d %s\n' "$line" "$(seq "$line" | sort -rn | tr 1-5 a-e | md5sum | cut -c 1-12 ||
        echo "wrong: the stages exited with ${PIPESTATUS[*]}")"
    ((SECONDS >= last - 2)) || { echo "wrong: the clock went from $last s to $SECONDS s"; exit 1; }
    last=$SECONDS
    [ ! -e "$enough" ] || break
done
echo end
