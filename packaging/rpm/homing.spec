# packaging/build.sh defines the homing_* macros, and puts the staged and the included files into the top directory.

# The staged files are final: the build machine's macros must not strip, compress or add any.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global __arch_install_post %{nil}
%global _build_id_links none
%global source_date_epoch_from_changelog 0

Name: homing
Version: %{homing_version}
Release: %{homing_release}
Summary: Process migration and job queue for a cluster of Linux machines
License: %{homing_licenses}
ExclusiveArch: x86_64

# The generators of the build machine, which may run Debian, need not match the target's. These are RHEL's and Fedora's names.
AutoReqProv: no
Requires: glibc >= %{homing_glibc}, libgcc
Requires(post): glibc >= %{homing_glibc}, libgcc, coreutils, grep, shadow-utils
Requires(preun): coreutils, procps-ng
Requires(postun): coreutils, grep, util-linux

%description
homing live-migrates running, unmodified programs between machines. A program
keeps its PID, terminal, pipes, TCP connections and children. homing works in
user space on Linux 6.1 or newer, and encrypts all traffic between machines.

%package slurm
Summary: Slurm's commands for a homing cluster
License: Apache-2.0 OR MIT
BuildArch: noarch
AutoReqProv: no
Requires: homing >= %{version}-%{release}
Conflicts: slurm

%description slurm
Links named sbatch, squeue, sacct, scancel, sinfo, scontrol, srun, sacctmgr and
sshare, with which scripts and workflow managers for Slurm use homing's queue.

%install
cp -al "%{_topdir}/staged/usr" "%{buildroot}"

%post
# The scriptlets are the Debian package's scripts, with the arguments that dpkg would pass.
set -- configure
%include %{_topdir}/postinst

%preun
# The argument is the number of versions that remain installed, so 1 in an upgrade.
[ "$1" -eq 0 ] || exit 0
set -- remove
%include %{_topdir}/prerm
# No purge will follow, so the sample configuration goes now, unless it was edited.
if [ -f /etc/homing/agent.toml ] && [ "$(cat /etc/homing/agent.toml)" = "$(/usr/bin/homing config sample)" ]; then
    rm /etc/homing/agent.toml
    rmdir --ignore-fail-on-non-empty /etc/homing || true
fi

%postun
[ "$1" -eq 0 ] || exit 0
set -- remove
%include %{_topdir}/postrm
# firewalld rejects a zone that names an unknown service.
if grep -qs '<service name="homing"' /etc/firewalld/zones/*.xml; then
    echo "homing: a zone of firewalld still has the service; run: firewall-cmd --permanent --remove-service=homing" >&2
fi

%files
/usr/bin/homing
/usr/lib/firewalld/services/homing.xml
/usr/lib/systemd/logind.conf.d/homing.conf
/usr/lib/systemd/system/homing*.service
/usr/lib/sysusers.d/homing.conf
/usr/lib/tmpfiles.d/homing.conf
/usr/share/bash-completion/completions/homing
/usr/share/fish/vendor_completions.d/homing.fish
/usr/share/zsh/site-functions/_homing
%doc /usr/share/doc/homing
%doc /usr/share/man/man1/homing*.1.gz
%dir /usr/share/licenses/homing
%license /usr/share/licenses/homing/*

%files slurm
%include %{_topdir}/slurm-files
