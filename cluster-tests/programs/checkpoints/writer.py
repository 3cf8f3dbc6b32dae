"""Appends rows to a file with SQLite in WAL mode or with h5py, and then verifies them.

It writes as many rows as a third argument says, or until the file `stop` exists.
"""

import importlib
import os
import sqlite3
import sys
import time
from collections.abc import Iterator


def rows() -> Iterator[int]:
    global count
    while count == 0 or (count < int(limit[0]) if limit else not os.path.exists("stop")):
        yield count
        count += 1
        if count == 1:
            with open(f"{library}.pid", "w") as file:
                print(os.getpid(), file=file)
        if count % 8 == 0:
            time.sleep(0.01)


library, path, *limit = sys.argv[1:]
count = 0
if library == "sqlite":
    database = sqlite3.connect(path, isolation_level=None)
    database.executescript("pragma journal_mode = wal; pragma synchronous = off; create table rows (number)")
    for row in rows():
        database.execute("insert into rows values (?)", [row])
    database.close()
    database = sqlite3.connect(path)
    assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
    found = [row for (row,) in database.execute("select number from rows")]
else:
    h5py = importlib.import_module("h5py")
    with h5py.File(path, "w") as output:
        table = output.create_dataset("rows", (0,), "i8", maxshape=(None,), chunks=(16,))
        for row in rows():
            table.resize((row + 1,))
            table[row] = row
            output.flush()
    found = list(h5py.File(path)["rows"])
print("exact" if found == list(range(count)) else found)
