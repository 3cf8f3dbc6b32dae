#!/usr/bin/env bash
# Prints the licence notices of the crates that are linked into the homing binary.
set -euo pipefail
export LC_ALL=C
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} platform=x86_64-unknown-linux-gnu

fail() {
    echo "packaging/notices.sh: $1" >&2
    exit 1
}

# `cargo metadata` knows where the sources are, but only `cargo tree` resolves the features as a build of the binary does.
manifests=$("$cargo" metadata --quiet --locked --format-version 1 --filter-platform "$platform" |
    grep -oP '"manifest_path":"\K[^"]*')
# The workspace's own crates have their directory in parentheses.
crates=$("$cargo" tree --quiet --locked --package node-agent --target "$platform" --edges normal,no-proc-macro \
    --prefix none --format '{p} {l}' | grep -vF -e ' (/' -e ' (*)' | sort -u)

declare -A directory_by_name
while read -r manifest; do
    directory=${manifest%/*}
    directory_by_name[${directory##*/}]=$directory
done <<<"$manifests"

echo "The homing binary includes these libraries, unmodified. Each is listed with its"
echo "licence and the address of its source code. Their licence files follow the list."
echo
directories=()
while read -r name version licence; do
    # `cargo vendor` omits the version from most directories.
    directory=${directory_by_name[$name-${version#v}]:-${directory_by_name[$name]:-}}
    [[ -n $directory ]] || fail "cannot find the source of $name $version; run: cargo fetch"
    directories+=("$directory")
    echo "$name ${version#v}: $licence; https://crates.io/crates/$name/${version#v}"
    if compgen -G "$directory/LICEN[CS]E*" >/dev/null; then
        continue
    elif [[ $licence == *Apache-2.0* && $licence != *AND* ]]; then
        echo "    It has no licence file. The Apache License 2.0 is in the file copyright."
    elif [[ $licence == MIT ]] && grep -m 1 -oP '^// \KCopyright .*' "$directory/src/lib.rs" | sed 's/^/    /'; then
        echo "    It has no licence file. The MIT permission notice below applies to it too."
    else
        fail "$name has no licence file for $licence"
    fi
done <<<"$crates"

# Many crates have the same text, which is printed once. Subdirectories hold the notices of code that a crate has copied.
files=$(find "${directories[@]}" -type f -regextype posix-extended \
    -regex '.*/(LICEN[CS]E|UNLICENSE|COPYING|COPYRIGHT|NOTICE)[^/]*' -exec sha256sum {} + | sort)
awk -v parent="${directories[0]%/*}/" '
    function print_text(    line) {
        print ""
        while ((getline line <file) > 0) print line
        close(file)
    }
    $1 != digest {
        if (file) print_text()
        digest = $1
        print "\n" "================================================================================"
    }
    {
        file = substr($0, length($1) + 3)
        print index(file, parent) == 1 ? substr(file, length(parent) + 1) : file
    }
    END { print_text() }' <<<"$files"
