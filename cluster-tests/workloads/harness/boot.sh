#!/usr/bin/env bash
# PID 1 of a node, in new namespaces. Prints "up" when the node is ready.
set -e
name=$1 address=$2 homing=$3 work=$4 python_env=$5

controllers=$(basename "$(realpath -m /sys/fs/cgroup/cpu)")
[[ -e /sys/fs/cgroup/cgroup.controllers ]] && controllers=
umount -l /sys
mount -t sysfs sysfs /sys
if [[ $controllers ]]; then
    mount -t tmpfs tmpfs /sys/fs/cgroup
    mkdir /sys/fs/cgroup/cpu
    mount -t cgroup -o "$controllers" cgroup /sys/fs/cgroup/cpu
else
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
fi

mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir /run/lock /run/bin
# The workloads' user may be unable to reach these files by their real paths.
touch /run/bin/homing
mount --bind "$homing" /run/bin/homing
if [[ $name == n1 ]]; then
    [[ -d $python_env ]] && mount --bind "$python_env" "$work/python"
    mount --rbind "$work" /mnt
fi

printf '127.0.0.1 localhost\n%s %s\n' "$address" "$name" >/run/hosts
mount --bind /run/hosts /etc/hosts
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
hostname "$name"
ip link set lo up
echo up

# Reap orphans, and end the node if the harness dies.
cat <&0 &
wait
