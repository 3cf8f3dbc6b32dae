#!/busybox sh
# shellcheck shell=dash
# The first program of the machine that `run` boots. It builds a root on an empty ext4 disk from the directories of the host.
set -eu
b=/busybox
{ read -r work && read -r kernel && read -r repository; } </paths

for module in /*.ko; do $b insmod "$module"; done
$b mkdir /host /new /proc
$b mount -t proc proc /proc
$b mount -t devtmpfs dev /dev
$b mount -t virtiofs host /host
$b mount -t ext4 -o noinit_itable /dev/vda /new

share() {
    $b mkdir -p "/new$2"
    $b mount --bind "/host$1" "/new$2"
    $b mount -o "remount,bind,$3" "/new$2"
}
for entry in /host/*; do
    entry=${entry#/host}
    case $entry in /dev | /proc | /run | /sys | /tmp | /var | /lost+found) continue ;; esac
    if [ -L "/host$entry" ]; then
        $b cp -P "/host$entry" /new
    elif [ -d "/host$entry" ]; then
        share "$entry" "$entry" ro
    fi
done
$b mkdir -p /new/dev /new/proc /new/run /new/sys /new/var
$b mkdir -m 1777 /new/tmp /new/var/tmp
share "$repository" "$repository" rw
share "$work" /run/host rw
share "$kernel" /run/kernel ro
# The host need not have a directory for modules, and the kernel passes no options to modprobe.
printf '#!/bin/sh\nexec /usr/sbin/modprobe --dirname /run/kernel "$@"\n' >/new/run/modprobe
$b chmod +x /new/run/modprobe

$b mount --move /dev /new/dev
$b mkdir /new/dev/pts /new/dev/shm /new/dev/mqueue
$b mount --move /proc /new/proc
$b mount -t sysfs sys /new/sys
$b mount -t cgroup2 groups /new/sys/fs/cgroup
$b mount -t devpts -o ptmxmode=0666,mode=0620,gid=5 pts /new/dev/pts
$b mount -t tmpfs -o mode=1777 shm /new/dev/shm
$b mount -t mqueue mqueue /new/dev/mqueue
$b ln -s /proc/self/fd /new/dev/fd
$b ln -s fd/0 /new/dev/stdin
$b ln -s fd/1 /new/dev/stdout
$b ln -s fd/2 /new/dev/stderr
echo /run/modprobe >/new/proc/sys/kernel/modprobe

# The pipe keeps the command from seeing a terminal, and `stty` waits until the output has been sent.
# shellcheck disable=SC2016
exec $b switch_root /new /bin/bash -c '
    /run/modprobe loop
    ip link set lo up
    exec >/dev/ttyS1 2>&1
    stty -F /dev/ttyS1 -opost
    bash /run/host/command </dev/null 2>&1 | cat
    echo "${PIPESTATUS[0]}" >/run/host/status
    stty -F /dev/ttyS1 opost
    busybox reboot -f'
