# A shell script builds and queries four SQLite databases in the background.
debian_packages="sqlite3"

prepare() {
    cat >shard.sql <<END
CREATE TABLE t AS SELECT value AS id, hex(sha3(value)) AS hash FROM generate_series(1, $((400000 * SCALE)));
CREATE INDEX by_hash ON t (hash);
SELECT substr(hash, 1, 2) AS prefix, count(*), sum(id) FROM t GROUP BY prefix;
END
    cat >main.sh <<'END'
for i in 1 2 3 4; do sqlite3 "$i.db" <shard.sql >"$i.out" & done
wait
END
}

command="sh main.sh"

result() { sha256sum ./?.db ./?.out; }
