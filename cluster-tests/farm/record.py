#!/usr/bin/python3
"""Usage: record.py SECONDS COMMAND... >recordings/NAME.csv

Runs a command on one core, and prints what an agent would read about its processes, four times a second. The command is killed
after SECONDS. All counters are totals, and a process whose counters are unchanged is left out. Its last row has no memory.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

INTERVAL_S = 0.25


class Sample(NamedTuple):
    parent: int
    name: str
    cpu_ms: int
    runnable_ms: int
    reads: int
    writes: int
    code_kib: int
    memory_mib: int


def fields(path: str) -> dict[str, str]:
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {words[0].rstrip(":"): words[1] for words in lines if len(words) > 1}


def sample_tree(pid: int, parent: int) -> Iterator[tuple[int, Sample]]:
    """Yields a process and its descendants, except those that exit meanwhile."""
    with contextlib.suppress(OSError, KeyError):
        status, threads = fields(f"/proc/{pid}/status"), list(Path(f"/proc/{pid}/task").iterdir())
        times = [[int(ns) // 10**6 for ns in (thread / "schedstat").read_text().split()] for thread in threads]
        io = fields(f"/proc/{pid}/io")
        children = [int(child) for thread in threads for child in (thread / "children").read_text().split()]
        sample = Sample(
            parent=parent,
            name=status["Name"].replace(",", ""),
            cpu_ms=sum(ran for ran, _, _ in times),
            runnable_ms=sum(ran + waited for ran, waited, _ in times),
            reads=int(io["syscr"]),
            writes=int(io["syscw"]),
            code_kib=int(status["VmLib"]),
            memory_mib=int(status["VmRSS"]) // 1024 + 1,
        )
        yield pid, sample
        for child in children:
            yield from sample_tree(child, pid)


def main() -> None:
    seconds, core = float(sys.argv[1]), min(os.sched_getaffinity(0))
    program = subprocess.Popen(["taskset", "-c", str(core), *sys.argv[2:]], stdout=sys.stderr, start_new_session=True)
    start, numbers = time.monotonic(), {0: 0}
    known: dict[int, Sample] = {}
    print("ms", "process", *Sample._fields, sep=",")
    try:
        while program.poll() is None and (now := time.monotonic() - start) < seconds:
            found = dict(sample_tree(program.pid, 0))
            exited = {pid: last._replace(memory_mib=0) for pid, last in known.items() if not Path(f"/proc/{pid}").exists()}
            for pid, sample in (found | exited).items():
                if sample != known.get(pid):
                    number = numbers.setdefault(pid, len(numbers))
                    print(round(1000 * now), number, numbers[sample.parent], *sample[1:], sep=",")
            known = {pid: sample for pid, sample in (known | found).items() if pid not in exited}
            time.sleep(INTERVAL_S)
    finally:
        for pid in [program.pid] * (program.poll() is None) + list(dict(sample_tree(program.pid, 0))):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


if __name__ == "__main__":
    main()
