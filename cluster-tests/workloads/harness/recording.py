"""Reduces the decisions that the agents have written to a recording for the tests of cluster-tests/farm."""

import json
from collections import defaultdict
from pathlib import Path
from typing import Any

from .system import REPOSITORY, BenchmarkError

RECORDINGS = REPOSITORY / "cluster-tests/farm/recordings"
DURATION_MAX_S = 25
CHANGES_OF_A_KIND_MAX = 1
SIGNIFICANT_DIGITS = 6

Decision = dict[str, Any]


def save(name: str, logs: Path) -> int:
    """Keeps the decisions just before and after a process's verdict changes, because those are closest to a threshold.

    Returns their number.
    """
    changes: defaultdict[tuple[str, ...], list[list[Decision]]] = defaultdict(list)
    for file in sorted(logs.glob("*.decisions")):
        latest: dict[tuple[int, str], Decision] = {}
        # The agent may have been killed in the middle of the last line.
        for decision in map(json.loads, file.read_text().split("\n")[:-1]):
            (situation,) = decision["facts"]
            before = latest.get((decision["pid"], situation))
            latest[decision["pid"], situation] = decision
            if not before or before["verdict"] != decision["verdict"]:
                pair = [before, decision] if before else [decision]
                changes[situation, *(one["verdict"] for one in pair)].append(pair)
    pairs = (pair for kind in sorted(changes) for pair in changes[kind][:CHANGES_OF_A_KIND_MAX])
    lines = dict.fromkeys(json.dumps(_compact(one), separators=(",", ":")) for pair in pairs for one in pair)
    if not lines:
        raise BenchmarkError("the agents have recorded no decision")
    (RECORDINGS / f"{name}.jsonl").write_text("".join(f"{line}\n" for line in lines))
    return len(lines)


def _compact(value: object) -> object:
    """Rounds numbers, and omits the fields that a replay reads as absent."""
    if isinstance(value, float):
        return float(f"{value:.{SIGNIFICANT_DIGITS}g}")
    if isinstance(value, list):
        return [_compact(item) for item in value]
    if isinstance(value, dict):
        is_open = not any(value.get("admission", {}).values())
        absent = {key for key, item in value.items() if item is None or (key == "admission" and is_open)}
        return {key: _compact(item) for key, item in value.items() if key not in absent}
    return value
