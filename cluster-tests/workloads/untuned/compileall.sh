# Python's compileall compiles its standard library with a ProcessPoolExecutor, one file for each task.
debian_packages="python3"

prepare() {
    for i in $(seq $((3 * SCALE))); do cp -rL /usr/lib/python3.11 "copy$i"; done
    find . -name '*.pyc' -delete
}

command="python3 -m compileall -q -j4 --invalidation-mode checked-hash ."

# The bytes of a compiled file depend on which files its worker has compiled before.
result() {
    python3 - <<'END'
import marshal, pathlib, zlib
for path in sorted(pathlib.Path().rglob("*.pyc")):
    print(path, zlib.crc32(marshal.dumps(marshal.loads(path.read_bytes()[16:]), 2)))
END
}
