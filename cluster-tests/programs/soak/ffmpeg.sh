# shellcheck shell=bash
# An encoder with threads, which reads one file and writes another.
prepare() {
    ffmpeg -nostdin -v error -f lavfi -i testsrc2=duration=12:size=640x360 -c:v mpeg4 -q:v 2 input.avi
}

run() {
    ffmpeg -nostdin -v error -y -i input.avi -c:v libx264 -threads 1 -preset fast -f h264 output
    sha256sum output
}
