#!/usr/bin/env bash
# Packages a binary in one format and checks the result, for the tests in cluster-tests/tests/machines/package.rs.
#
# usage: packaging/check.sh tarball|rpm|lintian BINARY
set -euo pipefail
umask 022

fail() {
    echo "packaging/check.sh: $1" >&2
    exit 1
}

# Fails unless the text $1 has a line that matches the pattern $2.
expect() {
    grep -qE -e "$2" <<<"$1" || fail "no line matches '$2' in:"$'\n'"$1"
}

# Runs a command that must fail, and prints its output.
refusal() {
    ! "$@" 2>&1 || fail "this did not fail: $*"
}

build() {
    "$packaging/build.sh" --binary "$binary" --output "$work/with space" "$@"
}

check_tarball() {
    local directory directories file
    mkdir "$work/bin" "$work/prefix"
    IFS=: read -ra directories <<<"$PATH"
    for directory in "${directories[@]}"; do
        [[ ! -d $directory ]] || find "$(realpath "$directory")" -mindepth 1 -maxdepth 1 ! -name 'dpkg*' ! -name 'rpm*' \
            -exec cp --symbolic-link --no-clobber --target-directory "$work/bin" {} + 2>/dev/null || true
    done
    local PATH=$work/bin

    expect "$(refusal build --formats tar,deb)" 'cannot build the format deb: .* dpkg-dev'
    expect "$(refusal build --formats zip)" "the format 'zip' is unknown"
    file=$(build --uncompressed 2>"$work/errors") || fail "$(<"$work/errors")"
    expect "$(<"$work/errors")" 'leaving out the format deb: .* dpkg-dev'
    expect "$(<"$work/errors")" 'leaving out the format rpm: .* rpm-build'
    ! grep 'needs glibc' "$work/errors" || fail "the binary would not run on all distributions that the manual lists"
    tar -C "$work/prefix" --strip-components 1 -xf "$file"
    expect "$("$work/prefix/bin/homing" --version)" '^homing '
}

# lintian rejects a package that is not compressed.
check_lintian() {
    build --formats deb >/dev/null
    lintian --allow-root --fail-on error "$work/with space"/*.deb
}

check_rpm() {
    local first second before
    mapfile -t first < <(build --formats rpm --uncompressed)
    mapfile -t second < <(build --formats rpm --uncompressed --revision 2)
    ((${#first[@]} == 2 && ${#second[@]} == 2)) || fail "expected two RPMs from each build"
    make_root
    before=$(list_root)

    expect "$(scratch_rpm -qp --requires "${first[0]}")" '^glibc >= 2\.34$'
    expect "$(scratch_rpm -qp --licensefiles "${first[0]}")" '/third-party-licenses$'
    scratch_rpm --install --nodeps "${first[@]}"
    expect "$(chroot "$root" /usr/bin/sbatch --version)" '^slurm '
    expect "$(<"$root/etc/group")" '^homing:'
    expect "$(<"$root/etc/homing/agent.toml")" '^#'
    expect "$(<"$root/usr/lib/firewalld/services/homing.xml")" 'port="7749"'
    scratch_rpm --erase homing homing-slurm
    diff <(echo "$before") <(list_root) || fail "the removal has left files"

    scratch_rpm --install --nodeps "${first[0]}"
    imitate_a_node
    scratch_rpm --upgrade --nodeps "${second[0]}"
    expect "$(<"$root/calls")" '^try-restart homing.service$'
    ! grep -E 'stop|disable|homing-guests' "$root/calls" || fail "the upgrade has stopped a unit"
    kill -0 "$job" || fail "the upgrade has ended a job"

    expect "$(refusal scratch_rpm --erase homing)" 'jobs that have their home here are running'
    scratch_rpm --verify --nodeps homing
    kill "$job"
    scratch_rpm --erase homing
    expect "$(<"$root/calls")" '^stop homing.service$'
    [[ ! -e $root/usr/bin/homing && ! -e $root/run/homing ]] || fail "the removal has left files"
    [[ -f $root/var/lib/homing/node.json && -f $root/etc/homing/agent.toml ]] || fail "the removal has deleted the node's state"
}

# Makes a root directory with only the programs that the scriptlets may use. It has nothing of dpkg, like RHEL.
make_root() {
    local program file
    root=$work/root
    mkdir -p "$root"/{dev,etc,proc,run,usr/bin,var/tmp}
    ln -s usr/bin "$root/bin"
    echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
    echo 'root:x:0:' >"$root/etc/group"
    touch "$root/dev/null" "$root/etc/group-" "$root/etc/.pwd.lock"
    mount --bind /dev/null "$root/dev/null"
    mount -t proc proc "$root/proc"
    for program in bash cat date getent grep groupadd install mountpoint pgrep rm rmdir sleep umount; do
        cp "$(command -v "$program")" "$root/usr/bin"
    done
    ln -s bash "$root/usr/bin/sh"
    for file in $(ldd "$root"/usr/bin/* "$binary" | grep -oP '/\S+(?= \(0x)' | sort -u); do
        install -D "$file" "$root$file"
    done
}

# Gives the root a node's state, a process that looks like a job's parent, and a systemctl that logs its arguments.
imitate_a_node() {
    mkdir -p "$root"/{run/homing,run/systemd/system,var/lib/homing}
    touch "$root/var/lib/homing/node.json"
    echo 'no-balance = true' >>"$root/etc/homing/agent.toml"
    install /dev/stdin "$root/usr/bin/systemctl" <<'END'
#!/bin/sh
echo "$*" >>/calls
END
    install /dev/stdin "$root/usr/bin/systemd-tmpfiles" <<<'#!/bin/sh'
    (exec -a 'homing job-parent' sleep infinity) &
    job=$!
}

# Lists the files, and the directories that are homing's. The others belong to the distribution.
list_root() {
    find "$root" \( -path "$root/proc" -o -path "$root/rpmdb" \) -prune -o \( ! -type d -o -name '*homing*' \) -printf '%P\n' | sort
}

scratch_rpm() {
    rpm --root "$root" --dbpath /rpmdb "$@"
}

[[ $# == 2 && $1 =~ ^(tarball|rpm|lintian)$ ]] || fail "usage: packaging/check.sh tarball|rpm|lintian BINARY"
packaging=$(realpath "$(dirname "$0")")
binary=$(realpath "$2")
PATH=$PATH:/usr/sbin

# A removal terminates the agents that it can see, so it must not see this machine's.
if [[ $1 == rpm && $$ == 1 && -n ${HOMING_CHECK_DIR:-} ]]; then
    work=$HOMING_CHECK_DIR
    check_rpm
    exit
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
case $1 in
    tarball) check_tarball ;;
    lintian) check_lintian ;;
    rpm) HOMING_CHECK_DIR=$work unshare --pid --mount-proc --net --fork --kill-child "$0" "$@" ;;
esac
