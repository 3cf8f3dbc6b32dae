"""The bash files that describe workloads; docs/reference/workloads.md has their format."""

import hashlib
from dataclasses import dataclass
from pathlib import Path

from .system import BenchmarkError, output_of

PROGRAMS = Path(__file__).resolve().parents[1] / "programs"


@dataclass(frozen=True)
class Workload:
    path: Path
    scale: int

    @staticmethod
    def find(name_or_path: str, scale: int) -> "Workload":
        path = Path(name_or_path) if "/" in name_or_path else PROGRAMS / f"{name_or_path}.sh"
        if not path.is_file():
            raise BenchmarkError(f"there is no workload {path}")
        return Workload(path.resolve(), scale)

    @property
    def name(self) -> str:
        return self.path.stem

    def words(self, variable: str) -> list[str]:
        """Returns the words of a variable that the file sets."""
        command = ["bash", "-ec", f'. "$0"; echo "${variable}"', str(self.path)]
        return output_of(command, {"SCALE": str(self.scale)}).split()

    def cache_key(self, python_env: Path) -> str:
        content = self.path.read_bytes() + bytes(python_env)
        return f"{self.name}-{self.scale}-{hashlib.sha256(content).hexdigest()[:8]}"


def builtin_names() -> list[str]:
    return sorted(path.stem for path in PROGRAMS.glob("*.sh"))
