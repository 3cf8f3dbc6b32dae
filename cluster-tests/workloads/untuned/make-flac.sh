# make encodes twelve recordings with flac.
debian_packages="flac make sox"

prepare() {
    for i in $(seq $((12 * SCALE))); do
        sox -R -n -r 44100 -c 2 -b 16 "$i.wav" synth 30 pinknoise sine $((100 + i))-4000 vol 0.5
    done
    cat >Makefile <<'END'
all: $(patsubst %.wav,%.flac,$(wildcard *.wav))
%.flac: %.wav; flac --silent -8 -p $<
END
}

command="make -s -j8"

result() { sha256sum ./*.flac; }
