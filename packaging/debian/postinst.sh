#!/bin/sh
# Runs after an installation or an upgrade. It never enables the service: `homing init` and `homing join` do that.
# The RPM runs this script too.
set -eu

has_systemd() {
    [ -d /run/systemd/system ]
}

create_group_and_directories() {
    if command -v systemd-sysusers >/dev/null; then
        systemd-sysusers homing.conf
    else
        getent group homing >/dev/null || groupadd --system homing
    fi
    if has_systemd; then
        systemd-tmpfiles --create homing.conf
    fi
}

# It is no conffile, because dpkg would ask about a file that the administrator has written for an earlier version.
write_sample_configuration() {
    if [ ! -e /etc/homing ]; then
        install -d -m 755 /etc/homing
        (umask 022 && /usr/bin/homing config sample >/etc/homing/agent.toml)
    fi
}

warn_of_manual_installation() {
    for file in /usr/local/bin/homing /etc/systemd/system/homing.service /etc/systemd/system/homing-guests.service \
        /usr/local/lib/systemd/system/homing.service /usr/local/lib/systemd/system/homing-guests.service \
        /etc/systemd/system/homing-temporary-files.service /usr/local/lib/systemd/system/homing-temporary-files.service; do
        if [ -f "$file" ]; then
            echo "homing: $file overrides the file of this package; see /usr/share/doc/homing/docs/reference/install.md" >&2
        fi
    done
}

# SIGHUP makes logind read its configuration, and keeps the sessions. It may not be running.
reload_logind() {
    if has_systemd; then
        systemctl kill --signal=HUP systemd-logind.service 2>/dev/null || true
    fi
}

# Debian's wrapper respects the administrator's policy-rc.d. Other distributions have neither.
try_restart() {
    if command -v deb-systemd-invoke >/dev/null; then
        deb-systemd-invoke try-restart "$1"
    else
        systemctl try-restart "$1"
    fi
}

# Restarts only the agent. Wardens, job parents and the relay outlive it, and homing-guests.service must keep running.
restart_agent() {
    if has_systemd; then
        systemctl daemon-reload
    fi
    if has_systemd && ! systemctl show --value --property=ActiveState homing.service | grep -qx -e inactive -e failed; then
        try_restart homing.service || echo "homing: the agent did not restart; see: journalctl -u homing" >&2
    elif [ -S /run/homing/agent.sock ]; then
        echo "homing: if you have started the agent manually, restart it now" >&2
    elif has_systemd && [ -e /var/lib/homing/node.json ]; then
        echo "homing: this machine is a node; start its agent with: systemctl enable --now homing" >&2
    fi
}

if [ "$1" = configure ]; then
    create_group_and_directories
    write_sample_configuration
    warn_of_manual_installation
    reload_logind
    restart_agent
fi
