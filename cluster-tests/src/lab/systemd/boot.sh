#!/bin/sh
# PID 1 of a container whose /usr is the host's, read-only. Makes it look like a fresh Debian machine, and executes systemd.
set -eu
if [ $$ != 1 ]; then
    echo "this script deletes system files, and runs only as PID 1 of a test's container" >&2
    exit 1
fi

# Changes to /usr go to memory.
mkdir -p /mnt
mount -t tmpfs changes /mnt
mkdir /mnt/upper /mnt/work
mount -t overlay -o lowerdir=/usr,upperdir=/mnt/upper,workdir=/mnt/work usr /usr
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs -o mode=755 local /usr/local

# The container has its own cgroup namespace, so these mounts show only its own cgroups.
findmnt --list --noheadings --output TARGET --submounts /sys/fs/cgroup | while read -r hierarchy; do
    mount -o remount,bind,rw "$hierarchy"
done
# Beside cgroup v1, systemd uses v2 to track processes. Only the host's root cgroup, which it must not manage, lacks cgroup.events.
if [ ! -e /sys/fs/cgroup/cgroup.events ]; then
    mkdir -p /sys/fs/cgroup/unified
    mountpoint -q /sys/fs/cgroup/unified || mount -t cgroup2 unified /sys/fs/cgroup/unified
    ls /sys/fs/cgroup/unified/cgroup.events >/dev/null
fi

# Many of the distribution's units would change the host's kernel settings, devices or clock. Only these remain.
units=/usr/lib/systemd/system
mkdir /mnt/units
(cd $units && cp sysinit.target basic.target multi-user.target network-online.target systemd-journald.service \
    systemd-journald.socket network.target shutdown.target reboot.target /mnt/units)
mount --bind /mnt/units $units
rm -rf /etc/systemd /usr/lib/systemd/system-generators
mkdir -p /etc/systemd/system/sysinit.target.wants
ln -s $units/systemd-journald.service /etc/systemd/system/sysinit.target.wants/
systemd-id128 new >/etc/machine-id

# A reboot stops the units in order, including the network, but unmounts nothing.
cat >$units/systemd-reboot.service <<END
[Unit]
DefaultDependencies=no
Requires=shutdown.target
After=shutdown.target
SuccessAction=reboot-force
END
cat >$units/link.service <<END
[Unit]
Wants=network.target
Before=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link set eth0 up
ExecStop=ip link set eth0 down
END
mkdir /etc/systemd/system/multi-user.target.wants
ln -s $units/link.service /etc/systemd/system/multi-user.target.wants/
install -m 755 /packages/shutdown.sh /usr/lib/systemd/systemd-shutdown

# The host may have homing installed, or be a container image that starts no services and installs no manuals.
rm -rf /etc/homing /usr/lib/systemd/logind.conf.d /etc/dpkg/dpkg.cfg.d /usr/sbin/policy-rc.d
find /usr/bin /usr/lib/sysusers.d /usr/lib/tmpfiles.d /usr/share/doc /usr/share/man/man1 -maxdepth 1 -name 'homing*' -exec rm -r {} +
groupdel homing 2>/dev/null || true

# dpkg knows only the packages that homing depends on.
mkdir -p /var/lib/dpkg/info /var/lib/dpkg/updates
cp /packages/status /var/lib/dpkg/status
echo 1 >/var/lib/dpkg/info/format
dpkg-query --show --showformat '${binary:Package}\n' | while read -r package; do
    touch "/var/lib/dpkg/info/$package.list"
done

# The container ends with its standard input, so that a test that is killed leaves nothing running.
exec 3<&0 </dev/null
(while read -r _; do :; done <&3 && until systemctl --force exit; do sleep 1; done) &
echo $! >/mnt/watcher
exec 3<&-

exec env -i container=docker /usr/lib/systemd/systemd --unit=multi-user.target
