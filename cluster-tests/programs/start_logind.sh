#!/bin/sh
# Starts D-Bus and logind in a test's container, which has none of the distribution's units.
set -eu
cd /run/systemd/system
cat >dbus.socket <<END
[Socket]
ListenStream=/run/dbus/system_bus_socket
END
cat >dbus.service <<END
[Service]
Type=notify
ExecStart=dbus-daemon --system --address=systemd: --nofork --nopidfile --systemd-activation
END
cat >systemd-logind.service <<END
[Service]
Type=notify
ExecStart=/usr/lib/systemd/systemd-logind
StateDirectory=systemd/linger
END
systemctl daemon-reload
for unit in dbus.socket dbus.service systemd-logind.service; do
    systemctl start $unit
done
