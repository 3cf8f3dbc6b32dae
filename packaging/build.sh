#!/usr/bin/env bash
# Builds the Debian package, the tarball and the package of Slurm's commands, and prints their paths.
#
# The first two are made from the same staged files. cargo-deb would make only the first, and would have to be compiled first.
set -euo pipefail
umask 022

usage() {
    cat <<END
usage: packaging/build.sh [--binary FILE] [--output DIR] [--revision N] [--uncompressed]

  --binary FILE    package this homing binary instead of building one with the dist profile
  --output DIR     write the packages there [default: target/packages]
  --revision N     the Debian revision, to tell apart packages of one version [default: 1]
  --uncompressed   do not compress, which is faster

DEBFULLNAME and DEBEMAIL name the package's maintainer [default: Local administrator <root@localhost>].
END
}

fail() {
    echo "packaging/build.sh: $1" >&2
    exit "${2:-1}"
}

# Installs what both packages contain below the directory $1, for the prefix $2, with zsh's completions in $3.
stage() {
    local root=$1 prefix=$2 zsh_functions=$3 unit
    install -D -m 755 "$work/homing" "$root/bin/homing"
    for unit in homing homing-guests; do
        sed "s|^ExecStart=/usr/local/bin/|ExecStart=$prefix/bin/|" "$source/node-agent/$unit.service" |
            write "$root/lib/systemd/system/$unit.service"
    done
    write "$root/lib/systemd/logind.conf.d/homing.conf" <"$source/packaging/logind.conf"
    write "$root/lib/sysusers.d/homing.conf" <"$source/packaging/sysusers.conf"
    write "$root/lib/tmpfiles.d/homing.conf" <"$source/packaging/tmpfiles.conf"
    "$work/homing" completions bash | write "$root/share/bash-completion/completions/homing"
    "$work/homing" completions zsh | write "$root/share/zsh/$zsh_functions/_homing"
    "$work/homing" completions fish | write "$root/share/fish/vendor_completions.d/homing.fish"
    "$work/homing" man-pages "$root/share/man/man1"
    gzip -9n "$root"/share/man/man1/*.1
    install -D -m 644 -t "$root/share/doc/homing" "$source/README.md"
    install -D -m 644 -t "$root/share/doc/homing/docs" "$source"/docs/*.md
    install -D -m 644 -t "$root/share/doc/homing/docs/reference" "$source"/docs/reference/*.md
    install -D -m 644 -t "$root/share/doc/homing/docs/images" "$source"/docs/images/*.svg
    cat "$source/LICENSE-MIT" "$source/LICENSE-APACHE" - <<END | write "$root/share/doc/homing/copyright"

The homing binary includes the libraries that third-party-licenses lists, some
of them under the Mozilla Public License 2.0. That file has their licences and
the addresses of their source code. The binary also has Rust's standard library,
Copyright (c) The Rust Project Developers, under the two licences above.
END
    write "$root/share/doc/homing/third-party-licenses" <"$work/notices"
}

# Writes standard input to the file $1.
write() {
    mkdir -p "$(dirname "$1")"
    cat >"$1"
}

build_deb() {
    local root=$work/debian/homing file=$output/homing_$version-${revision}_amd64.deb libraries control script
    stage "$root/usr" /usr vendor-completions
    gzip -9n <<END | write "$root/usr/share/doc/homing/changelog.Debian.gz"
homing ($version-$revision) unstable; urgency=medium

  * Built from the upstream source. For upgrades, see docs/operation.md.

 -- $maintainer  $(date -R -r "$source/Cargo.toml")
END
    # dpkg-shlibdeps expects the layout of a source package.
    mkdir "$root/DEBIAN"
    write "$work/debian/control" </dev/null
    libraries=$(cd "$work" && dpkg-shlibdeps -O debian/homing/usr/bin/homing)
    control=$(sed -e "s/@VERSION@/$version-$revision/" -e "s/@LIBRARIES@/${libraries#shlibs:Depends=}/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$root" | cut -f 1)/" "$source/packaging/debian/control")
    write "$root/DEBIAN/control" <<<"${control/@MAINTAINER@/"$maintainer"}"
    for script in postinst prerm postrm; do
        install -m 755 "$source/packaging/debian/$script.sh" "$root/DEBIAN/$script"
    done
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) | write "$root/DEBIAN/md5sums"
    dpkg-deb --root-owner-group "-Z$deb_compression" --build "$root" "$file" >/dev/null
    echo "$file"
}

# The links have a package of their own, because workflow managers use Slurm as soon as they find its commands.
build_slurm_deb() {
    local root=$work/debian/homing-slurm file=$output/homing-slurm_$version-${revision}_all.deb control command
    mkdir -p "$root/usr/bin" "$root/usr/share/doc"
    for command in sacct sacctmgr sbatch scancel scontrol sinfo squeue srun sshare; do
        ln -s homing "$root/usr/bin/$command"
    done
    ln -s homing "$root/usr/share/doc/homing-slurm"
    control=$(sed "s/@VERSION@/$version-$revision/" "$source/packaging/debian/control-slurm")
    write "$root/DEBIAN/control" <<<"${control/@MAINTAINER@/"$maintainer"}"
    dpkg-deb --root-owner-group "-Z$deb_compression" --build "$root" "$file" >/dev/null
    echo "$file"
}

# The tarball has no entries for directories, so unpacking it does not change the modes of those in /usr/local.
build_tarball() {
    local name=homing-$version-x86_64-linux
    stage "$work/$name" /usr/local site-functions
    (cd "$work" && find "$name" -type f -print0 | sort -z) |
        tar -C "$work" --null --files-from - --owner 0 --group 0 --numeric-owner -caf "$output/$name.$tar_suffix"
    echo "$output/$name.$tar_suffix"
}

source=$(realpath "$(dirname "$0")/..")
target=${CARGO_TARGET_DIR:-$source/target}
maintainer="${DEBFULLNAME:-Local administrator} <${DEBEMAIL:-root@localhost}>"
binary='' output=$target/packages revision=1 deb_compression=xz tar_suffix=tar.gz
while (($#)); do
    case $1 in
        --binary | --output | --revision)
            [[ -n ${2:-} ]] || fail "$1 needs a value; see --help" 2
            declare "${1#--}=$2"
            shift
            ;;
        --uncompressed) deb_compression=none tar_suffix=tar ;;
        -h | --help) usage && exit ;;
        *) fail "unknown argument $1; see --help" 2 ;;
    esac
    shift
done
[[ $revision =~ ^[0-9][0-9a-z.+~]*$ ]] || fail "the revision $revision is invalid; use one such as 2 or 1+site3" 2
for program in strip dpkg-deb dpkg-shlibdeps; do
    command -v "$program" >/dev/null || fail "$program is missing; install it with: apt-get install dpkg-dev"
done
command -v "${CARGO:-cargo}" >/dev/null || fail "cargo is missing; it is needed to find the licences of the libraries"

if [[ -z $binary ]]; then
    cargo build --profile dist --locked --manifest-path "$source/Cargo.toml" --target-dir "$target"
    binary=$target/dist/homing
fi
[[ -f $binary && -x $binary ]] || fail "$binary is not an executable file"
mkdir -p "$output"
output=$(realpath "$output")
# The binary is run from here, which a noexec /tmp would prevent.
work=$(mktemp -d "$output/staging.XXXXXX")
trap 'rm -rf "$work"' EXIT
strip -o "$work/homing" "$binary"
read -r name version _ < <("$work/homing" --version) || true
[[ $name == homing && $version =~ ^[0-9][0-9a-z.+-]*$ ]] || fail "$binary is not a homing binary"
"$source/packaging/notices.sh" >"$work/notices"

build_deb
build_tarball
build_slurm_deb
