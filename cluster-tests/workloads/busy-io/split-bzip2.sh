# split deals the lines of a stream to four bzip2 processes through pipes.
debian_packages="bzip2"

prepare() {
    seq $((2500000 * SCALE)) | awk 'BEGIN { srand(1) } { print $1, "GET /item/" int(rand() * 9999), rand() }' >big.log
}

command="split -n r/4 --filter 'bzip2 >\$FILE.bz2' big.log"

result() { sha256sum ./*.bz2; }
