# shellcheck shell=bash
# Commits, a repack with threads, a clone through pipes, and a check of every object.
prepare() {
    printf '[user]\nname = a\nemail = a@example.com\n[init]\ndefaultBranch = main\n[maintenance]\nauto = false\n' >config
}

run() {
    export GIT_CONFIG_GLOBAL=$PWD/config GIT_AUTHOR_DATE=2026-01-01T00:00:00Z GIT_COMMITTER_DATE=2026-01-01T00:00:00Z
    rm -rf origin clone
    git init -q origin
    for i in $(seq 6); do
        seq $((i * 5000)) >"origin/file$((i % 3))"
        git -C origin add -A
        git -C origin commit -q -m "$i"
        git -C origin rev-parse HEAD
    done
    git -C origin repack -q -a -d --threads=2
    git clone -q --no-local origin clone
    git -C clone fsck --strict
    git -C clone log -p | sha256sum
}
