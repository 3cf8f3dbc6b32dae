"""CPU quotas and accounting with cgroup v1 or v2."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from .system import Command, read_or_empty, wait_until

ROOT = Path("/sys/fs/cgroup")
IS_V2 = (ROOT / "cgroup.controllers").exists()
HIERARCHIES = [""] if IS_V2 else ["cpu", "cpuacct"]
PERIOD_US = 10_000
QUOTA_MIN_US = 1001


class Group:
    """A cgroup. Closing it kills its processes and removes it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.dirs = [ROOT / hierarchy / name for hierarchy in HIERARCHIES]
        for directory in self.dirs:
            directory.mkdir(exist_ok=True)

    @staticmethod
    def top_level(purpose: str) -> "Group":
        Group("").control_children()
        return Group(f"homing-workloads-{os.getpid()}-{purpose}")

    def child(self, name: str) -> "Group":
        return Group(f"{self.name}/{name}")

    def control_children(self) -> None:
        """Allows quotas for the children. In v2 the group itself must have no processes."""
        if IS_V2:
            self.write("cgroup.subtree_control", "+cpu")

    def write(self, file: str, value: str | int) -> None:
        (self.dirs[0] / file).write_text(str(value))

    def limit(self, cores: float) -> None:
        period_us = round(max(PERIOD_US, QUOTA_MIN_US / cores))
        quota_us = round(period_us * cores)
        if IS_V2:
            self.write("cpu.max", f"{quota_us} {period_us}")
        else:
            self.write("cpu.cfs_period_us", period_us)
            self.write("cpu.cfs_quota_us", quota_us)

    def prioritize(self) -> None:
        """Gives the group the highest weight, so that other load disturbs it less."""
        if IS_V2:
            self.write("cpu.weight", 10_000)
        else:
            self.write("cpu.shares", 262_144)

    def cpu_s(self) -> float:
        if IS_V2:
            return int((self.dirs[0] / "cpu.stat").read_text().split()[1]) / 1e6
        return int((self.dirs[1] / "cpuacct.usage").read_text()) / 1e9

    def add(self, pid: int) -> None:
        for directory in self.dirs:
            with suppress(ProcessLookupError):
                (directory / "cgroup.procs").write_text(str(pid))

    def launcher(self) -> Command:
        """Returns the prefix that makes a command run in this group."""
        joins = "".join(f"echo 0 >{directory}/cgroup.procs; " for directory in self.dirs)
        return ["sh", "-ec", joins + 'exec "$@"', "sh"]

    def pids(self) -> list[int]:
        return self._members("cgroup.procs")

    def tids(self) -> list[int]:
        return self._members("cgroup.threads" if IS_V2 else "tasks")

    def close(self) -> None:
        wait_until(self._try_to_remove, f"{self.dirs[0]} is removed")

    def _members(self, file: str) -> list[int]:
        lists = (read_or_empty(f"{path}/{file}") for path, _, _ in os.walk(self.dirs[0]))
        return [int(member) for text in lists for member in text.split() if member != "0"]

    def _try_to_remove(self) -> bool:
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for directory in self.dirs:
            for path, _, _ in os.walk(directory, topdown=False):
                with suppress(OSError):
                    os.rmdir(path)
        return not any(directory.exists() for directory in self.dirs)


@contextmanager
def own_priority() -> Iterator[None]:
    """Keeps this process, which throttles home and takes the times, from waiting for a core."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    origins = {name: path.lstrip("/") for _, names, path in lines for name in names.split(",")}
    with closing(Group.top_level("harness")) as group:
        group.prioritize()
        try:
            group.add(os.getpid())
            yield
        finally:
            for hierarchy in HIERARCHIES:
                (ROOT / hierarchy / origins[hierarchy] / "cgroup.procs").write_text("0")


@contextmanager
def cores_awake(awake_program: Path) -> Iterator[None]:
    """Keeps the cores busy at idle priority.

    A virtual core that often halts needs up to 1.6 times the CPU time for the same work. A single
    node under a quota halts most, which would inflate every speed-up.
    """
    with closing(Group.top_level("awake")) as group:
        group.write("cpu.idle", 1)
        command = [*group.launcher(), awake_program]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
            yield
