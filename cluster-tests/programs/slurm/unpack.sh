#!/bin/bash
# Usage: unpack.sh DIRECTORY
# Unpacks Debian's Slurm and what it needs into DIRECTORY, unless that exists. The packages are not installed, because
# workflow managers and other tests behave differently if they find Slurm's commands in PATH.
set -euo pipefail

packages=(
    slurm-client slurm-wlm-basic-plugins slurm-wlm-mysql-plugin slurmctld slurmd slurmdbd munge libmunge2
    mariadb-client-core mariadb-server mariadb-server-core libmariadb3
    libaio1 libdbus-1-3 libedit2 libhwloc15 libjson-c5 liblua5.1-0 libncurses6 libnuma1 libreadline8 liburing2 libyaml-0-2
)

[[ -d $1 ]] && exit
work=$(mktemp -d "$1.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq "${packages[@]}" 2>/dev/null || { apt-get update -qq && apt-get download -qq "${packages[@]}"; }
for package in *.deb; do
    dpkg-deb -x "$package" root
done
# The packages assume that /lib is a link to /usr/lib, and their scripts would create the daemons' links.
cp -a root/lib root/usr
for daemon in slurmctld slurmd slurmstepd; do
    ln -s "$daemon-wlm" "root/usr/sbin/$daemon"
done
mv -T root/usr "$1" || [[ -d $1 ]]
