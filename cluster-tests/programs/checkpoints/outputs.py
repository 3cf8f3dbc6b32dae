"""`outputs.py NAME` opens that file, and waits for `go`. It then changes the file in some way, unless `again` shows that it has gone back."""

import os
import sqlite3
import sys
import time

name = sys.argv[1]
if name == "journal":
    database = sqlite3.connect(name)
    database.executescript("pragma cache_size = 1; create table rows (version, padding)")
    with database:
        database.executemany("insert into rows values (0, ?)", [[bytes(500)]] * 2000)
elif name == "mount/database":
    database = sqlite3.connect(name)
    database.execute("select * from rows").fetchall()
else:
    modes = {"foreign": "r+b", "common": "ab", "rotated": "ab"}
    file = os.open(name, os.O_WRONLY) if name in ("large", "patched", "mount/slow") else name
    output = open(file, modes.get(name, "wb"), buffering=0)  # noqa: SIM115
    if name not in ("foreign", "common"):
        output.seek(0, os.SEEK_END)
        output.write(b"early\n")
while not os.path.exists("go"):
    time.sleep(0.1)

if os.path.exists("again"):
    if name == "journal":
        print(database.execute("select version, count(*) from rows group by version").fetchall())
    else:
        output.write(b"end\n")
    sys.exit()

if name == "journal":
    with database:
        database.execute("update rows set version = 1")
    database.execute("update rows set version = 2")
elif name == "mount/database":
    with database:
        database.execute("update rows set version = 1 where rowid = 1")
elif name == "link":
    with open("target", "w") as target:
        target.write("precious")
    os.remove(name)
    os.symlink("target", name)
elif name == "rotated":
    os.rename(name, "rotated.1")
    with open(name, "w") as log:
        log.write("new\n")
elif name in ("mount/late", "mount/slow", "large", "patched"):
    if name == "patched":
        os.pwrite(output.fileno(), b"patch", 32 << 20)
    output.write(b"later\n")
with open("done", "a") as done:
    print(name, file=done)
time.sleep(1000)
