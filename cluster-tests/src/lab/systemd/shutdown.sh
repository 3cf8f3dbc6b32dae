#!/bin/sh
# Replaces systemd-shutdown, which systemd executes after it has stopped all units. For a reboot it kills the container's
# remaining processes, empties /run and starts systemd again.
[ $$ = 1 ] && [ "$1" = reboot ] || exit 0
export PATH=/usr/sbin:/usr/bin
date +%s%3N >/mnt/stopped-at

read -r watcher </mnt/watcher
for process in /proc/[0-9]*; do
    pid=${process#/proc/}
    [ "$pid" = 1 ] || [ "$pid" = "$watcher" ] || kill -KILL "$pid"
done
umount --lazy /run
mount -t tmpfs -o mode=755 run /run
exec env -i container=docker /usr/lib/systemd/systemd --unit=multi-user.target
