"""Installs and builds what the selected workloads need."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from .system import REPOSITORY, Command, output_of

HARNESS_PACKAGES = {"gcc", "iproute2", "iputils-ping", "libc6-dev", "procps", "util-linux"}


@dataclass(frozen=True)
class Tools:
    """The programs that the harness runs."""

    homing: Path
    python_env: Path
    awake: Path
    delay_line: Path

    def has_report(self) -> bool:
        """Returns whether this build of homing has `run --report` and `run --cores`."""
        return "--report" in output_of([self.homing, "run", "--help"])


def debian_packages(packages: set[str]) -> None:
    listed = output_of(["dpkg-query", "-W", "-f", "${Package} ${Status}\n"]).splitlines()
    installed = {line.split()[0] for line in listed if line.endswith(" installed")}
    if missing := sorted(packages - installed):
        _run(["apt-get", "update", "-q"])
        _run(["apt-get", "install", "-q", "-y", "--no-install-recommends", *missing])


def python_packages(env: Path, packages: set[str]) -> None:
    if not packages:
        return
    if not (env / "bin/pip").exists():
        debian_packages({"python3-venv"})
        _run([sys.executable, "-m", "venv", env])
    versions = Path(__file__).with_name("constraints.txt")
    _run([env / "bin/pip", "install", "-q", "-c", versions, *sorted(packages)])


def build_homing() -> Path:
    target = REPOSITORY / "target"
    _run(["cargo", "build", "--profile", "dist", "--bin", "homing", "--target-dir", target])
    return target / "dist/homing"


def compile_helper(name: str, directory: Path) -> Path:
    _run(["gcc", "-O2", "-pthread", "-o", directory / name, f"cluster-tests/programs/{name}.c"])
    return directory / name


def _run(command: Command) -> None:
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    subprocess.run(command, cwd=REPOSITORY, env=env, stdout=sys.stderr, check=True)
