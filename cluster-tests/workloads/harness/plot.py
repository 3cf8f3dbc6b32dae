"""Draws the speed-up of each workload as a bar."""

from importlib import import_module
from pathlib import Path

from .cluster import NODES
from .table import CONTROL, Row

DEBIAN_PACKAGE = "python3-matplotlib"
# A smaller gain is within the noise of single runs.
GAIN_MIN = 1.15


def draw(rows: list[Row], path: Path) -> None:
    """Writes a picture in the format that the suffix of `path` names."""
    # The package may have been installed since this process started.
    matplotlib = import_module("matplotlib")
    # With these, the same figures give the same small file.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "homing"})
    rows = sorted((row for row in rows if row.verdict == "right"), key=lambda row: row.speedup)
    figure = import_module("matplotlib.figure").Figure(figsize=(7.5, 1.1 + 0.28 * len(rows)), layout="tight")
    axes = figure.add_subplot()
    has_ranges = any(len(row.speedups) > 1 for row in rows)
    below = [row.speedup - min(row.speedups) for row in rows]
    above = [max(row.speedups) - row.speedup for row in rows]
    axes.barh(
        [f"{row.name} (pure computation)" if row.name == CONTROL else row.name for row in rows],
        [row.speedup for row in rows],
        xerr=[below, above] if has_ranges else None,
        color=["#3572a5" if row.speedup >= GAIN_MIN else "#999999" for row in rows],
        error_kw={"elinewidth": 1, "capsize": 2},
    )
    for position, row in enumerate(rows):
        axes.text(max(row.speedups) + 0.05, position, f"{row.speedup:.1f}", verticalalignment="center")
    axes.axvline(1, color="black", linewidth=0.8, linestyle="--")
    axes.set_xlim(0, max([NODES, *(max(row.speedups) for row in rows)]) + 0.4)
    axes.set_xlabel(f"speed-up on {NODES} nodes over one" + (": median and range" if has_ranges else ""))
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)
