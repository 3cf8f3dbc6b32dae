# shellcheck shell=bash
# `tail -f` follows a log that its shell writes.
exec 3>rows
tail -f -n +1 rows >copy &
for ((line = 0; line < 200; line++)); do
    echo "$line" >&3
    sleep 0.01
done
until cmp -s rows copy; do sleep 0.01; done
kill $! && cksum <copy
