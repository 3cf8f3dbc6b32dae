# GNU parallel shrinks 16 photographs. Each task grows when it unpacks its picture, and takes about a second.
debian_packages="imagemagick parallel"
export MAGICK_THREAD_LIMIT=1

prepare() {
    convert -seed 1 -size 3000x2000 plasma: -quality 90 1.jpg
    for i in $(seq 2 $((16 * SCALE))); do cp 1.jpg "$i.jpg"; done
}

command="parallel -j8 convert {} -resize 40% -unsharp 0x1 -strip {.}.jpeg ::: *.jpg"

result() { sha256sum ./*.jpeg; }
