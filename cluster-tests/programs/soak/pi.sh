# shellcheck shell=bash
# A computation that prints only at its end.
prepare() {
    echo 'scale = 2000; 4 * a(1)' >pi.bc
}

run() {
    bc -l pi.bc </dev/null | sha256sum
}
