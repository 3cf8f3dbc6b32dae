#!/usr/bin/env bash
# Builds the Debian packages, the tarball and the RPMs, and prints their paths.
#
# All are made from the same staged files. cargo-deb would make only one format, and would have to be compiled first.
set -euo pipefail
umask 022

# That of RHEL 9, the oldest of the distributions in docs/reference/install.md.
OLDEST_GLIBC=2.34
# Their links have a package of their own, because workflow managers use Slurm as soon as they find its commands.
SLURM_COMMANDS=(sacct sacctmgr sbatch scancel scontrol sinfo squeue srun sshare)
declare -A TOOLS=([deb]='dpkg-deb dpkg-shlibdeps' [tar]=tar [rpm]=rpmbuild)
declare -A TOOL_PACKAGES=([deb]=dpkg-dev [tar]=tar [rpm]='rpm-build (rpm on Debian and Ubuntu)')

usage() {
    cat <<END
usage: packaging/build.sh [--binary FILE] [--formats LIST] [--output DIR] [--revision N] [--uncompressed]

  --binary FILE    package this homing binary instead of building one with the dist profile
  --formats LIST   build only these of deb,tar,rpm, and fail if a tool is missing [default: all that have their tools]
  --output DIR     write the packages there [default: target/packages]
  --revision N     the Debian revision and RPM release, to tell apart packages of one version [default: 1]
  --uncompressed   do not compress, which is faster

DEBFULLNAME and DEBEMAIL name the package's maintainer [default: Local administrator <root@localhost>].
END
}

warn() {
    echo "packaging/build.sh: $1" >&2
}

fail() {
    warn "$1"
    exit "${2:-1}"
}

# Fills `is_selected` with the formats that were asked for, or else with all that this machine can build.
select_formats() {
    local names format tool advice
    IFS=, read -ra names <<<"${formats:-deb,tar,rpm}"
    for format in "${names[@]}"; do
        [[ $format =~ ^(deb|tar|rpm)$ ]] || fail "the format '$format' is unknown; use deb, tar or rpm" 2
        for tool in ${TOOLS[$format]}; do
            command -v "$tool" >/dev/null && continue
            advice="$tool is missing; install the package ${TOOL_PACKAGES[$format]}"
            [[ -z $formats ]] || fail "cannot build the format $format: $advice"
            warn "leaving out the format $format: $advice"
            continue 2
        done
        is_selected[$format]=1
    done
    ((${#is_selected[@]})) || fail "this machine can build no format"
}

# Installs what all formats contain below the directory $1, for the prefix $2, with zsh's completions in $3.
stage() {
    local root=$1 prefix=$2 zsh_functions=$3 unit
    install -D -m 755 "$work/homing" "$root/bin/homing"
    for unit in homing homing-guests homing-temporary-files; do
        sed "/^Exec/s|=/usr/local/bin/|=$prefix/bin/|" "$source/node-agent/$unit.service" |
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
    copyright <"$source/LICENSE-APACHE" | write "$root/share/doc/homing/copyright"
    write "$root/share/doc/homing/third-party-licenses" <"$work/notices"
}

# Prints the file `copyright`, with standard input in the place of the Apache License.
copyright() {
    echo "homing is licensed under the MIT License or the Apache License 2.0, at your option."
    echo
    cat "$source/LICENSE-MIT"
    echo
    cat
    cat <<END

The homing binary includes the libraries that third-party-licenses lists, some
of them under the Mozilla Public License 2.0. That file has their licences and
the addresses of their source code. The binary also has Rust's standard library,
Copyright (c) The Rust Project Developers, under the two licences above.
END
}

stage_slurm_links() {
    local root=$1 command
    mkdir -p "$root/bin"
    for command in "${SLURM_COMMANDS[@]}"; do
        ln -s homing "$root/bin/$command"
    done
}

# Writes standard input to the file $1.
write() {
    mkdir -p "$(dirname "$1")"
    cat >"$1"
}

build_deb() {
    local root=$work/debian/homing file=$output/homing_$version-${revision}_amd64.deb libraries control script
    stage "$root/usr" /usr vendor-completions
    # Debian Policy 12.5 asks for a reference instead of the text.
    copyright <<<"The Apache License 2.0 is in /usr/share/common-licenses/Apache-2.0." |
        write "$root/usr/share/doc/homing/copyright"
    gzip -9n <<END | write "$root/usr/share/doc/homing/changelog.Debian.gz"
homing ($version-$revision) unstable; urgency=medium

  * Built from the upstream source. For upgrades, see docs/operation.md.

 -- $maintainer  $(date -R -r "$source/Cargo.toml")
END
    [[ -n ${DEBEMAIL:-} ]] || write "$root/usr/share/lintian/overrides/homing" <"$source/packaging/debian/lintian-overrides"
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

build_slurm_deb() {
    local root=$work/debian/homing-slurm file=$output/homing-slurm_$version-${revision}_all.deb control
    stage_slurm_links "$root/usr"
    mkdir -p "$root/usr/share/doc"
    ln -s homing "$root/usr/share/doc/homing-slurm"
    [[ -n ${DEBEMAIL:-} ]] || grep -v changelog "$source/packaging/debian/lintian-overrides" |
        write "$root/usr/share/lintian/overrides/homing-slurm"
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

build_rpms() (
    # rpmbuild does not quote its paths, and that of the output may have a space.
    top=$(mktemp -d /var/tmp/homing-rpm.XXXXXX)
    trap 'rm -rf "$top"' EXIT
    root=$top/staged/usr
    stage "$root" /usr site-functions
    stage_slurm_links "$root"
    write "$root/lib/firewalld/services/homing.xml" <"$source/packaging/rpm/firewalld.xml"
    # `rpm --excludedocs` omits everything below /usr/share/doc.
    mkdir -p "$root/share/licenses/homing"
    mv "$root"/share/doc/homing/{copyright,third-party-licenses} "$root/share/licenses/homing"
    printf '/usr/bin/%s\n' "${SLURM_COMMANDS[@]}" >"$top/slurm-files"
    # The spec includes these scripts, and would take a percent sign in them for a macro.
    for script in postinst prerm postrm; do
        sed -e 1d -e 's/%/%%/g' "$source/packaging/debian/$script.sh" >"$top/$script"
    done
    rpmbuild -bb --quiet --nodeps --target x86_64-linux "$source/packaging/rpm/homing.spec" \
        --define "_topdir $top" --define "_tmppath $top" --define "_dbpath $top/database" \
        --define "_rpmdir $top/built" --define '_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' \
        --define "_binary_payload $rpm_compression" --define "packager ${maintainer//%/%%}" \
        --define "homing_version ${version//-/\~}" --define "homing_release $revision" \
        --define "homing_glibc $glibc" --define "homing_licenses $(licence_expression)" >/dev/null
    for file in "$top"/built/*.{x86_64,noarch}.rpm; do
        mv "$file" "$output"
        echo "$output/${file##*/}"
    done
)

# Prints the SPDX expression for the binary: homing's own licences and those of each library.
licence_expression() {
    { echo 'Apache-2.0 OR MIT' && sed -n 's|^[^ ]* [^ ]*: \(.*\); https://.*|\1|p' "$work/notices"; } |
        sed -e 's| */ *| OR |g' -e 's/^MIT OR Apache-2.0$/Apache-2.0 OR MIT/' -e '/ /s/.*/(&)/' |
        sort -u | paste -sd '&' | sed 's/&/ AND /g'
}

source=$(realpath "$(dirname "$0")/..")
target=${CARGO_TARGET_DIR:-$source/target}
maintainer="${DEBFULLNAME:-Local administrator} <${DEBEMAIL:-root@localhost}>"
binary='' formats='' output=$target/packages revision=1 deb_compression=xz rpm_compression=w6.xzdio tar_suffix=tar.gz
while (($#)); do
    case $1 in
        --binary | --formats | --output | --revision)
            [[ -n ${2:-} ]] || fail "$1 needs a value; see --help" 2
            declare "${1#--}=$2"
            shift
            ;;
        --uncompressed) deb_compression=none rpm_compression=w0.gzdio tar_suffix=tar ;;
        -h | --help) usage && exit ;;
        *) fail "unknown argument $1; see --help" 2 ;;
    esac
    shift
done
[[ $revision =~ ^[0-9][0-9a-z.+~]*$ ]] || fail "the revision $revision is invalid; use one such as 2 or 1+site3" 2
declare -A is_selected=()
select_formats
for program in strip objdump; do
    command -v "$program" >/dev/null || fail "$program is missing; install the package binutils"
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
glibc=$(objdump -p "$work/homing" | sed -n 's/.* GLIBC_\([0-9.]*\)$/\1/p' | sort -V | tail -n 1)
printf '%s\n' "$glibc" "$OLDEST_GLIBC" | sort -CV ||
    warn "this binary needs glibc $glibc; one that is built on Debian 12 needs only $OLDEST_GLIBC"
"$source/packaging/notices.sh" >"$work/notices"

[[ ! -v is_selected[deb] ]] || build_deb
[[ ! -v is_selected[tar] ]] || build_tarball
[[ ! -v is_selected[deb] ]] || build_slurm_deb
[[ ! -v is_selected[rpm] ]] || build_rpms
