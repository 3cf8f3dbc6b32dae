# shellcheck shell=bash
# A filter from one file to another.
prepare() {
    seq 400000 | rev >input
}

run() {
    xz -T1 -3 <input >output
    sha256sum output
}
