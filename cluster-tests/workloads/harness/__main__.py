"""Runs real programs natively on one node and under homing on four, and compares results and times.

The exit status is 0 if every result equals the native one. docs/reference/workloads.md explains the columns.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
from dataclasses import asdict
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from . import cgroup, install, plot, recording, table
from .cluster import NODES
from .measure import WORK_PREFIX, Runner, Settings, Variant
from .system import REPOSITORY, BenchmarkError
from .workload import Workload, builtin_names

FAILURES = (BenchmarkError, OSError, subprocess.SubprocessError)
# Without balancing no run is faster than natively, so a run with this speed-up needs no comparison.
CLEAR_SPEEDUP = 1.25
TURNS = count()


def parse_arguments() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(prog="cluster-tests/workloads/run", description=__doc__)
    add = parser.add_argument
    names = builtin_names()
    add("workloads", nargs="*", default=names, help=f"paths with a slash, or: {', '.join(names)}")
    add("--rounds", type=int, metavar="N", help="take medians of N rounds (3, or 1 with --quick)")
    add("--quick", action="store_true", help="estimate the native time, and never turn balancing off")
    add("--scale", type=int, default=1, metavar="N", help="do N times the work; the long form is 8")
    add("--delay", type=float, default=0, metavar="MS", help="lengthen the round trips to home")
    add("--check", action="store_true", help="use the check mode of the file cache")
    add("--recovery-cost", action="store_true", help="repeat each run with --no-recovery")
    add("--record", action="store_true", help="record the balancer's decisions instead of measuring")
    add("--cores", type=float, default=0.4, metavar="N", help="CPU quota of each node (0.4)")
    add("--binary", type=path, metavar="FILE", help="measure this homing instead of building one")
    add("--against", type=path, metavar="FILE", action="append", default=[], help="also run this homing, in turn")
    add("--python-env", type=path, metavar="DIR", help="use this environment, without installing")
    add("--cache", type=path, metavar="DIR", help="keep inputs here (target/workloads)")
    add("--logs", type=path, metavar="DIR", help="keep each run's output, events, load and figures")
    add("--plot", type=path, metavar="FILE", help="draw the speed-ups as an .svg or .png file")
    args = parser.parse_args()
    if args.plot and (args.plot.suffix not in (".svg", ".png") or not args.plot.parent.is_dir()):
        parser.error("--plot needs the name of an .svg or .png file in an existing directory")
    if not all(os.access(binary, os.X_OK) and binary.is_file() for binary in args.against):
        parser.error("--against needs an executable file")
    if len({binary.name for binary in args.against}) < len(args.against):
        parser.error("the files of --against need different names")
    if args.rounds is None:
        args.rounds = 1 if args.quick else 3
    if min(args.rounds, args.scale, args.cores) <= 0 or not 0 <= args.delay < 1000:
        parser.error("--rounds, --scale and --cores must be positive, and --delay from 0 to 999")
    if NODES * args.cores > len(os.sched_getaffinity(0)):
        parser.error(f"this machine has too few cores for {NODES} nodes of {args.cores}")
    if os.geteuid() != 0:
        parser.error("namespaces and cgroups need root")
    return args


def set_up(args: argparse.Namespace, workloads: list[Workload], scratch: Path) -> Settings:
    def needed(variable: str) -> set[str]:
        return {word for workload in workloads for word in workload.words(variable)}

    cache = args.cache or REPOSITORY / "target/workloads"
    for_plot = {plot.DEBIAN_PACKAGE} if args.plot else set()
    install.debian_packages(install.HARNESS_PACKAGES | needed("debian_packages") | for_plot)
    if not args.python_env:
        install.python_packages(cache / "python", needed("python_packages"))
    tools = install.Tools(
        homing=args.binary or install.build_homing(),
        python_env=args.python_env or cache / "python",
        awake=install.compile_helper("awake", scratch),
        delay_line=install.compile_helper("delay", scratch),
    )
    return Settings(tools, args.cores, 1000 * args.delay, args.check, cache)


def measure_round(runner: Runner, args: argparse.Namespace, logs: Path) -> table.Round:
    if args.quick:
        native = runner.estimated_native(logs / "native")
    else:
        native = runner.native(args.cores, logs / "native")
    variants = [Variant("balanced"), *(Variant(f"against-{binary.name}", binary) for binary in args.against)]
    variants += [Variant("no-recovery", flags="--no-recovery")] if args.recovery_cost else []
    # The first run finds colder caches, so the order rotates.
    first = next(TURNS) % len(variants)
    runs = {v.name: runner.managed(native, logs, v) for v in variants[first:] + variants[:first]}
    balanced = runs["balanced"]
    others = {binary.name: runs[f"against-{binary.name}"] for binary in args.against}
    may_be_slower = not args.quick and native.elapsed_s < CLEAR_SPEEDUP * balanced.elapsed_s
    on_and_off = runner.with_and_without_balancing(native, logs) if may_be_slower else None
    result = table.Round(native, balanced, on_and_off, runs.get("no-recovery"), others)
    (logs / "figures.json").write_text(json.dumps(asdict(result)))
    return result


def measure(workload: Workload, settings: Settings, args: argparse.Namespace) -> table.Row:
    with TemporaryDirectory(prefix=WORK_PREFIX) as work:
        logs = (args.logs or Path(work, "logs")) / workload.name
        runner = Runner(workload, settings, Path(work))
        runner.prepare(logs / "prepare")
        numbers = range(1, args.rounds + 1)
        return table.Row(workload.name, [measure_round(runner, args, logs / str(n)) for n in numbers])


def record(workload: Workload, settings: Settings, args: argparse.Namespace) -> None:
    with TemporaryDirectory(prefix=WORK_PREFIX) as work:
        logs = (args.logs or Path(work, "logs")) / workload.name
        runner = Runner(workload, settings, Path(work))
        runner.prepare(logs / "prepare")
        runner.record(recording.DURATION_MAX_S, logs / "recorded")
        print(f"{workload.name:15} {recording.save(workload.name, logs / 'recorded')} decisions", flush=True)


def exit_with_cleanup(number: int, _frame: object) -> None:
    # timeout(1) sends its signal twice, and the second must not interrupt the cleanup.
    signal.signal(number, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    args = parse_arguments()
    os.umask(0o022)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, exit_with_cleanup)
    workloads = [Workload.find(name, args.scale) for name in args.workloads]
    rows = []
    with TemporaryDirectory(prefix="homing-workloads.") as scratch:
        settings = set_up(args, workloads, Path(scratch))
        version, load = 2 if cgroup.IS_V2 else 1, os.getloadavg()[0]
        print(f"{NODES} nodes of {args.cores} cores, cgroup v{version}, load at the start {load:.1f}")
        with cgroup.own_priority(), cgroup.cores_awake(settings.tools.awake):
            if args.record:
                for workload in workloads:
                    record(workload, settings, args)
                return 0
            print(table.HEADER, flush=True)
            for workload in workloads:
                try:
                    rows.append(measure(workload, settings, args))
                    print(rows[-1].text(args.cores), flush=True)
                except FAILURES as error:
                    print(f"{workload.name:15} FAILED   {' '.join(str(error).split())}", flush=True)
    right = sum(row.verdict == "right" for row in rows)
    print(f"\nright results: {right} of {len(workloads)}", *table.summary(rows), sep="\n")
    if args.plot and right:
        plot.draw(rows, args.plot)
    return 0 if right == len(workloads) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except FAILURES as failure:
        sys.exit(f"cannot run the benchmark: {failure}")
