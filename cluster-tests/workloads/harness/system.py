"""Helpers for files and processes that can disappear at any time."""

import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

Command = Sequence[str | Path]

REPOSITORY = Path(__file__).resolve().parents[3]


class BenchmarkError(Exception):
    """A failure that prevents a measurement."""


def read_or_empty(path: str | Path) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out waiting until {what}")
        time.sleep(0.05)


def output_of(command: Command, env: dict[str, str] | None = None) -> str:
    """Runs a command that must succeed, and returns its stdout."""
    done = subprocess.run(
        command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise BenchmarkError(f"{command[-1]}: status {done.returncode}: {done.stderr[-400:]}")
    return done.stdout
