# GNU parallel converts 8 videos.
debian_packages="ffmpeg parallel"

prepare() {
    ffmpeg -v error -f lavfi -i testsrc2=s=640x360:d=4 -q:v 4 1.avi
    for i in $(seq 2 $((8 * SCALE))); do cp 1.avi "$i.avi"; done
}

command="parallel -j8 ffmpeg -nostdin -v error -i {} -c:v libx264 {.}.mp4 ::: *.avi"

result() { sha256sum ./*.mp4; }
