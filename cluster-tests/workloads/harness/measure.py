"""Runs one workload natively or under homing, each time on new nodes and a new copy of its input."""

import hashlib
import json
import os
import select
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from .cluster import NODES, Cluster, HomeThrottle
from .install import Tools
from .node import USER_ID, Node
from .system import BenchmarkError, output_of, read_or_empty
from .workload import Workload

WORK_PREFIX = "homing-workload."
TICK_S = 0.05
NATIVE_TIMEOUT_S = 900


@dataclass(frozen=True)
class Settings:
    tools: Tools
    cores: float
    delay_us: float
    checks_file_cache: bool
    cache: Path


@dataclass(frozen=True)
class Variant:
    """One way to run a workload under homing. Its logs are in a directory of its name."""

    name: str
    binary: Path | None = None
    flags: str = ""
    is_balancing: bool = True


@dataclass(frozen=True)
class NativeRun:
    elapsed_s: float
    cpu_s: float
    ideal_speedup: float
    digest: str


@dataclass(frozen=True)
class ManagedRun:
    verdict: str
    elapsed_s: float
    cpu_s_by_node: list[float]
    home_overhead_s: float
    bytes_by_guest: list[int]
    estimated_gain: float | None
    added_delay_us: float


class Runner:
    """The runs of one workload. `work` is an empty directory."""

    def __init__(self, workload: Workload, settings: Settings, work: Path) -> None:
        self._workload = workload
        self._settings = settings
        self._work = work
        self._is_cancelled = False
        self._cache = settings.cache / workload.cache_key(settings.tools.python_env)
        self._env = {"SCALE": str(workload.scale)}
        if settings.checks_file_cache:
            self._env["HOMING_FILE_CACHE"] = "check"
        work.chmod(0o755)
        (work / "python").mkdir()
        shutil.copyfile(workload.path, work / "workload")

    def prepare(self, logs: Path) -> None:
        """Creates the input unless it is cached, at the path where it will be used."""
        if (self._cache / "input").exists():
            return
        for directory in (self._work / "run", self._work / "run/tmp"):
            directory.mkdir()
            os.chown(directory, USER_ID, USER_ID)
        with self._cluster(logs) as cluster:
            _require_success(self._execute(cluster.home, "set -e; prepare", logs), logs)
        shutil.rmtree(self._cache, ignore_errors=True)
        self._cache.mkdir(parents=True)
        output_of(["cp", "-a", self._work / "run", self._cache / "partial"])
        (self._cache / "partial").rename(self._cache / "input")

    def native(self, cores: float, logs: Path) -> NativeRun:
        self._copy_input()
        with self._cluster(logs) as cluster:
            group = cluster.home.programs
            group.limit(cores)
            used_s = ideal_s = 0.0
            threads_per_node = max(1, self._settings.cores)

            def sample() -> None:
                nonlocal used_s, ideal_s
                runnable = sum(") R " in read_or_empty(f"/proc/{tid}/stat") for tid in group.tids())
                before_s, used_s = used_s, group.cpu_s()
                ideal_s += (used_s - before_s) / min(max(runnable / threads_per_node, 1), NODES)

            started = time.monotonic()
            _require_success(self._execute(cluster.home, 'eval "$command"', logs, sample), logs)
            elapsed_s = time.monotonic() - started
            sample()
            return NativeRun(elapsed_s, used_s, used_s / ideal_s, self._digest(cluster.home, logs))

    def estimated_native(self, logs: Path) -> NativeRun:
        """Derives the time on one node from the CPU time of a cached run with all nodes' cores."""
        cores = self._settings.cores
        file = self._cache / f"native-{cores}.json"
        if not file.exists():
            run = self.native(NODES * cores, logs)
            file.write_text(json.dumps(asdict(run) | {"elapsed_s": run.cpu_s / cores}))
        return NativeRun(**json.loads(file.read_text()))

    def managed(self, native: NativeRun, round_logs: Path, variant: Variant) -> ManagedRun:
        settings, logs = self._settings, round_logs / variant.name
        tools = replace(settings.tools, homing=variant.binary or settings.tools.homing)
        flags = variant.flags + (" --report $run_flags" if tools.has_report() else "")
        script = f'eval "homing run {flags} -- $command"'
        self._copy_input()
        with self._cluster(logs, tools) as cluster:
            cluster.add_guests()
            added_delay_us = cluster.add_delay(settings.delay_us) if settings.delay_us else 0
            cluster.start_agents(settings.cores, variant.is_balancing, logs)
            home = cluster.home
            meter = _Meter(cluster, logs / "load")
            throttle = HomeThrottle(home, settings.cores)

            def tick() -> None:
                throttle.adjust()
                meter.log_each_second()

            status = self._execute(home, script, logs, tick, 4 * native.elapsed_s + 30)
            cpu_s, received_bytes = meter.cpu_s(), meter.received_bytes()
            # Home may end with a debt to its quota.
            elapsed_s = max(meter.elapsed_s(), cpu_s[0] / settings.cores)
            overhead_s = cpu_s[0] - home.programs.cpu_s() - home.deputies.cpu_s()
            if status == 0:
                verdict = "right" if self._digest(home, logs) == native.digest else "WRONG"
            else:
                verdict = "TIMEOUT" if status is None else f"EXIT-{status}"
            gain = _save_logs_and_read_gain(cluster, meter.started_unix_s, logs)
        return ManagedRun(verdict, elapsed_s, cpu_s, overhead_s, received_bytes, gain, added_delay_us)

    def record(self, duration_max_s: float, logs: Path) -> None:
        """Leaves the decisions of each agent in `logs`. The run ends with its nodes if it takes too long."""
        self._copy_input()
        with self._cluster(logs) as cluster:
            cluster.add_guests()
            cluster.start_agents(self._settings.cores, True, logs, is_recording=True)
            throttle = HomeThrottle(cluster.home, self._settings.cores)
            script = 'eval "homing run $run_flags -- $command"'
            status = self._execute(cluster.home, script, logs, throttle.adjust, duration_max_s)
            _require_success(status or 0, logs)

    def with_and_without_balancing(self, native: NativeRun, logs: Path) -> tuple[ManagedRun, ManagedRun]:
        """Uses two clusters at once, because a machine's speed can drift by more than 5 % between runs."""
        with TemporaryDirectory(prefix=WORK_PREFIX) as work, ThreadPoolExecutor(1) as thread:
            other = Runner(self._workload, self._settings, Path(work))
            unbalanced = thread.submit(other.managed, native, logs, Variant("off", is_balancing=False))
            try:
                return self.managed(native, logs, Variant("on")), unbalanced.result()
            finally:
                other._is_cancelled = True

    def _cluster(self, logs: Path, tools: Tools | None = None) -> Cluster:
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        return Cluster(tools or self._settings.tools, self._work)

    def _copy_input(self) -> None:
        shutil.rmtree(self._work / "run", ignore_errors=True)
        output_of(["cp", "-a", self._cache / "input", self._work / "run"])

    def _execute(
        self,
        home: Node,
        script: str,
        logs: Path,
        tick: Callable[[], None] = lambda: None,
        timeout_s: float | None = None,
    ) -> int | None:
        """Returns the script's exit status, or None if it has timed out."""
        deadline = time.monotonic() + (timeout_s or NATIVE_TIMEOUT_S * self._workload.scale)
        process = home.start_as_user(script, self._env, logs)
        with open(os.pidfd_open(process.pid), "rb", buffering=0) as exited:
            while not select.select([exited], [], [], TICK_S)[0] and time.monotonic() < deadline:
                if self._is_cancelled:
                    raise BenchmarkError("the run was cancelled")
                tick()
        return process.poll()

    def _digest(self, home: Node, logs: Path) -> str:
        home.programs.limit(NODES * self._settings.cores)
        _require_success(self._execute(home, "set -eo pipefail; result", logs), logs)
        if not (output := (logs / "stdout").read_bytes()):
            raise BenchmarkError("the workload has printed nothing to compare")
        return hashlib.sha256(output).hexdigest()


class _Meter:
    """The time, CPU time and traffic of the nodes since its creation."""

    def __init__(self, cluster: Cluster, log: Path) -> None:
        self._first_cpu_s = {node: node.group.cpu_s() for node in (cluster.home, *cluster.guests)}
        self._first_bytes = {node: node.received_bytes() for node in cluster.guests}
        self._started = time.monotonic()
        self.started_unix_s = time.time()
        self._log = log
        self._logged = (0, self.cpu_s())

    def elapsed_s(self) -> float:
        return time.monotonic() - self._started

    def cpu_s(self) -> list[float]:
        return [node.group.cpu_s() - first for node, first in self._first_cpu_s.items()]

    def received_bytes(self) -> list[int]:
        return [node.received_bytes() - first for node, first in self._first_bytes.items()]

    def log_each_second(self) -> None:
        last_second, before = self._logged
        if (second := int(self.elapsed_s())) > last_second:
            self._logged = (second, self.cpu_s())
            cores = " ".join(f"{now - then:.2f}" for now, then in zip(self._logged[1], before))
            with open(self._log, "a") as log:
                log.write(f"{second:3} s  {cores} cores {sum(self.received_bytes()) / 1e6:5.0f} MB\n")


def _save_logs_and_read_gain(cluster: Cluster, started_unix_s: float, logs: Path) -> float | None:
    gain = None
    with open(logs / "events", "w") as log:
        for event in cluster.events():
            log.write(f"{event['at_unix_ms'] / 1000 - started_unix_s:5.1f} {event['text']}\n")
            if event["type"] == "run_ended":
                gain = event["data"]["gain_percent"] / 100
    for node in (cluster.home, *cluster.guests):
        text = node.shell("grep -rs '' --include '*.log' /run/homing/wardens || true")
        (logs / f"{node.name}-wardens.log").write_text(text)
    return gain


def _require_success(status: int | None, logs: Path) -> None:
    if status != 0:
        outcome = "timed out" if status is None else f"status {status}"
        raise BenchmarkError(f"{logs.name}: {outcome}: {read_or_empty(logs / 'stderr')[-400:]}")
