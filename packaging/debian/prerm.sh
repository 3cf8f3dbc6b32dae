#!/bin/sh
# Before a removal, ends homing's processes without harming a program, or refuses the removal. An upgrade stops nothing.
# The RPM runs this script too.
set -eu
[ "$1" = remove ] || exit 0
unset HOMING_SOCKET HOMING_RUN_DIR HOMING_STATE_DIR

# How long programs may take to migrate, and how long the agent and the relay may take to exit.
MIGRATION_SECONDS=60
EXIT_SECONDS=10

has_systemd() {
    [ -d /run/systemd/system ]
}

# Prints the PIDs of root's processes that run one of the verbs $1, except those in containers.
processes() {
    pgrep --uid 0 --ns $$ --nslist pid --full "^([^ ]*/)?homing ($1)( |\$)" || true
}

has_processes() {
    [ -n "$(processes "$1")" ]
}

# Waits up to $2 seconds until no process runs one of the verbs $1.
wait_for_exit() {
    deadline=$(($(date +%s) + $2))
    while has_processes "$1"; do
        [ "$(date +%s)" -lt "$deadline" ] || return 1
        sleep 0.2
    done
}

refuse() {
    echo "homing: cannot remove the package: $1" >&2
    echo "  next: $2" >&2
    exit 1
}

require_no_jobs() {
    # The process that forks the parents of jobs exits a second after the last one.
    if ! wait_for_exit job-parent 3; then
        refuse "jobs that have their home here are running" "wait for them or cancel them; \`homing jobs\` lists them"
    fi
}

# Evicts the guest processes, and brings this node's own programs home, where they continue as ordinary processes.
end_migrations() {
    has_processes warden || return 0
    echo "homing: evicting guest processes and bringing this node's programs home"
    if /usr/bin/homing --quiet --timeout "${MIGRATION_SECONDS}s" reclaim; then
        /usr/bin/homing --quiet --timeout "${MIGRATION_SECONDS}s" bring || true
        wait_for_exit warden "$MIGRATION_SECONDS" && return
    fi
    refuse "programs of this node are away, or guest processes are here" \
        "start the agent if it is stopped; \`homing ps\` lists the programs, and \`homing why PID\` what keeps them"
}

terminate() {
    for pid in $(processes "$1"); do
        kill "$pid" 2>/dev/null || true
    done
    wait_for_exit "$1" "$EXIT_SECONDS" || echo "homing: the $1 has not exited yet" >&2
}

require_no_jobs
end_migrations
was_active=false
if has_systemd; then
    systemctl --quiet is-active homing.service && was_active=true
    systemctl stop homing.service
fi
terminate agent
# The agent may have started a job or a migration before it stopped.
if has_processes 'warden|job-parent'; then
    if "$was_active"; then
        systemctl start homing.service
    fi
    refuse "a job or a migration has just started" "run \`homing drain\` for this node, check that its agent runs, and try again"
fi
terminate relay
if has_systemd; then
    systemctl stop homing-temporary-files.service || true
    # The unit refuses `stop`. It has no guest processes any more.
    if systemctl --quiet is-active homing-guests.service; then
        systemctl kill homing-guests.service
        wait_for_exit guest-cgroup "$EXIT_SECONDS" || true
    fi
fi
if command -v systemctl >/dev/null; then
    systemctl --quiet disable homing.service homing-guests.service || true
fi
