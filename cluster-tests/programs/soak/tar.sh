# shellcheck shell=bash
# Pipelines in which every byte passes through several processes.
prepare() {
    mkdir tree
    for i in $(seq 40); do seq $((i * 1000)) >"tree/$i"; done
}

run() {
    rm -rf copy
    mkdir copy
    tar -c --sort=name --mtime=@0 tree | gzip -n | tee tree.tar.gz | sha256sum
    gzip -dc tree.tar.gz | tar -x -m -C copy
    diff -r tree copy/tree
    cat copy/tree/* | sha256sum
}
