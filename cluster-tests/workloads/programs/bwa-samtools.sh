# Four pipelines, in each of which an aligner writes all the time to a sorter.
debian_packages="bwa samtools"

prepare() {
    awk 'BEGIN {
        srand(1); print ">chr1"
        for (line = 0; line < 40000; line++) {
            for (i = 0; i < 60; i++) printf "%s", substr("ACGT", int(rand() * 4) + 1, 1)
            print ""
        }
    }' >genome.fa
    bwa index genome.fa
    for i in 1 2 3 4; do
        wgsim -S "$i" -N $((20000 * SCALE)) -1 150 -2 150 genome.fa "$i.1.fq" "$i.2.fq" >/dev/null
    done
    cat >align.sh <<'END'
for i in 1 2 3 4; do
    bwa mem -v 0 -K 1000000 genome.fa $i.1.fq $i.2.fq 2>/dev/null | samtools sort --no-PG -o $i.bam &
done
wait
END
}

command="sh align.sh"

result() { sha256sum ./*.bam; }
