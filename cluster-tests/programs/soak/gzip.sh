# shellcheck shell=bash
# A filter from one file to another.
prepare() {
    seq 2500000 | rev >input
}

run() {
    gzip -9n <input >output
    sha256sum output
}
