# `parallel --pipe` compresses a stream in its default blocks of 1 MB.
debian_packages="parallel xz-utils"

prepare() {
    seq $((600000 * SCALE)) | awk 'BEGIN { srand(1) } { print $1, "GET /item/" int(rand() * 9999), 200, rand() }' >big.log
}

command="parallel -j8 --pipe -k xz <big.log >big.xz"

result() { sha256sum big.xz; }
