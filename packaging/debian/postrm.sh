#!/bin/sh
# A removal keeps the node's state and configuration, so that a later installation continues as the same node. A purge deletes them.
# The RPM runs this script too, but has no purge.
set -eu

case $1 in
    remove)
        # Each directory of ports is a tmpfs.
        for directory in /run/homing/port/*; do
            if [ ! -L "$directory" ] && mountpoint -q "$directory"; then
                umount --recursive --lazy "$directory"
            fi
        done
        rm -rf --one-file-system /run/homing /run/homing-guests
        ;;
    purge)
        # The package may be purged long after its removal, when the node runs from the tarball or from `cargo install`.
        if [ -e /usr/local/bin/homing ]; then
            echo "homing: keeping /var/lib/homing, /etc/homing, the units' settings and the group for /usr/local/bin/homing"
            exit 0
        fi
        if [ -e /var/lib/homing/node.json ]; then
            echo "homing: if other nodes still list this one, run on one of them: homing node revoke NAME"
        fi
        # The state directory may be a mount point, which can only be emptied.
        rm -rf --one-file-system /var/lib/homing || true
        rm -rf --one-file-system /etc/homing
        # What `systemctl edit` and `systemctl set-property` have written.
        for directory in /etc/systemd/system /etc/systemd/system.control /run/systemd/system.control; do
            rm -rf "$directory/homing.service.d" "$directory/homing-guests.service.d" \
                "$directory/homing-temporary-files.service.d"
        done
        # groupdel fails for a group from a directory service, which is not this package's.
        if getent group homing >/dev/null; then
            groupdel homing || true
        fi
        ;;
    *) exit 0 ;;
esac

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl kill --signal=HUP systemd-logind.service 2>/dev/null || true
    systemctl reset-failed homing.service homing-guests.service homing-temporary-files.service 2>/dev/null || true
fi
