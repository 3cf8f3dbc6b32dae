# Graphviz lays out 24 random graphs.
debian_packages="graphviz"

prepare() {
    for i in $(seq $((24 * SCALE))); do
        awk -v seed="$i" 'BEGIN {
            srand(seed); print "graph { node [shape=point]"
            for (n = 1; n < 500; n++) print n, "--", int(rand() * n)
            print "}"
        }' >"$i.dot"
        echo "$i.dot" >>list
    done
}

command="xargs -a list -n1 -P8 neato -Tsvg -O"

result() { sha256sum ./*.svg; }
