#!/boot/busybox sh
# The first program of an emulated machine. Its kernel has unpacked the machine's own files and made variables of words on
# its command line: NAME, HOMING (the command under test), and two directories of the disk, which is that of the machine
# around it: PROGRAMS and SHARED. UNITS is empty, or the directory for the units of systemd.
set -eu
b=/boot/busybox

# The root that a kernel makes by itself can never be changed for another one, as wardens do for bodies. This one can.
if [ $# = 0 ]; then
    $b mkdir /node
    $b mount --bind / /node
    cd /node
    $b mount --move . /
    exec $b chroot . /init again
fi

$b mount -t devtmpfs dev /dev
$b mount -t proc proc /proc
$b mount -t sysfs sys /sys
if [ -n "$UNITS" ]; then
    # systemd would mount it later, over the shared directory.
    $b mount -t tmpfs -o mode=755 run /run
else
    $b mount -t cgroup2 groups /sys/fs/cgroup
fi
$b mkdir -p /dev/pts /dev/shm /dev/mqueue
$b mount -t devpts -o newinstance,ptmxmode=0666,mode=0620,gid=5 pts /dev/pts
$b mount -t tmpfs -o mode=1777 shm /dev/shm
$b mount -t mqueue mqueue /dev/mqueue
$b ln -sf /proc/self/fd /dev/fd

for module in /boot/*.ko; do $b insmod "$module"; done

$b mkdir -p /boot/disk "$PROGRAMS" /run/lab
$b mount -t virtiofs disk /boot/disk
for directory in /usr "$PROGRAMS"; do
    $b mount --bind "/boot/disk$directory" "$directory"
    $b mount -o remount,bind,ro "$directory"
done
# Paging the binary in from the disk would make the first start of each kind of process take seconds.
$b mount --bind /boot/homing "$HOMING"
$b mount --bind "/boot/disk$SHARED/run/lab" /run/lab
$b umount /boot/disk
$b hostname "$NAME"

# A node waits for a line before it goes on, and ends with its input; here nobody ever ends that.
$b mkfifo /run/starter
$b cat >/boot/start-node <<END
exec 0<>/run/starter
echo >&0
exec $b env -i PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 "$HOMING" node-init "\$($b cat /boot/node)"
END
[ -n "$UNITS" ] || exec $b sh /boot/start-node

# None of the distribution's services starts, except D-Bus.
$b mkdir "$UNITS"
$b cp /usr/lib/systemd/system/dbus.socket /usr/lib/systemd/system/dbus.service "$UNITS"
echo '[Unit]' >"$UNITS/sysinit.target"
$b cat >"$UNITS/lab.service" <<END
[Unit]
Wants=dbus.service
After=dbus.service
[Service]
ExecStart=$b sh /boot/start-node
StandardOutput=tty
END
exec $b env -i SYSTEMD_UNIT_PATH="/etc/systemd/system.control:/run/systemd/transient:$UNITS" SYSTEMD_GENERATOR_PATH=/nonexistent \
    /usr/lib/systemd/systemd --unit=lab.service --log-target=console
