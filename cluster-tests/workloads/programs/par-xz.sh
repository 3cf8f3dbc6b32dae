# GNU parallel compresses 16 log files.
debian_packages="parallel xz-utils"

prepare() {
    for i in $(seq $((16 * SCALE))); do
        seq 36000 | awk -v seed="$i" 'BEGIN { srand(seed) } { print $1, "GET /item/" int(rand() * 9999), 200, rand() }' >"$i.log"
    done
}

command="parallel -j8 xz ::: *.log"

result() { sha256sum ./*.xz; }
