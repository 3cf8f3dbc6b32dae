"""Reduces the rounds of a workload to medians, and formats them."""

from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median

from .measure import ManagedRun, NativeRun

CONTROL = "control"
CONTROL_RANGE = (3.1, 3.9)
SLOWDOWN_MAX = 1.05
REGRESSION_MAX = 1.10
ESTIMATE_ERROR_MAX = 0.25
LAYOUT = "{:15} {:8} {:>8} {:>10} {:>8} {:>5} {:>8} {:>8} {:>5} {:>8}  {}"
HEADER = LAYOUT.format(
    *("workload", "result", "speed-up", "range", "estimate", "ideal", "time/off"),
    *("overhead", "cpu", "native s", "MB to each guest"),
)


@dataclass(frozen=True)
class Round:
    native: NativeRun
    balanced: ManagedRun
    on_and_off: tuple[ManagedRun, ManagedRun] | None
    without_recovery: ManagedRun | None
    others: dict[str, ManagedRun]


class Row:
    """The medians of a workload. Each ratio is taken within a round."""

    def __init__(self, name: str, rounds: list[Round]) -> None:
        self.name = name
        self.rounds = rounds
        runs = (run for r in rounds for run in (r.balanced, r.without_recovery, *(r.on_and_off or ())))
        verdicts = (run.verdict for run in runs if run)
        self.verdict = next((verdict for verdict in verdicts if verdict != "right"), "right")
        self.speedups = [r.native.elapsed_s / r.balanced.elapsed_s for r in rounds]
        self.speedup = median(self.speedups)
        self.estimate = _median_if_any(r.balanced.estimated_gain for r in rounds)
        pairs = (r.on_and_off for r in rounds if r.on_and_off)
        self.slowdown = _median_if_any(on.elapsed_s / off.elapsed_s for on, off in pairs)
        self.recovery_cost = _median_if_any(
            r.balanced.elapsed_s / r.without_recovery.elapsed_s for r in rounds if r.without_recovery
        )

    def comparisons(self) -> dict[str, "Comparison"]:
        return {name: Comparison(name, self.rounds) for name in self.rounds[0].others}

    def text(self, cores: float) -> str:
        if self.verdict != "right":
            return f"{self.name:15} {self.verdict}"
        return "\n".join([self._own_text(cores), *(other.text() for other in self.comparisons().values())])

    def _own_text(self, cores: float) -> str:
        runs = [r.balanced for r in self.rounds]
        busiest_first = (sorted(run.bytes_by_guest, reverse=True) for run in runs)
        return LAYOUT.format(
            self.name,
            self.verdict,
            f"{self.speedup:.2f}",
            f"{min(self.speedups):.2f}..{max(self.speedups):.2f}",
            "-" if self.estimate is None else f"{self.estimate:.2f}",
            f"{median(r.native.ideal_speedup for r in self.rounds):.1f}",
            "-" if self.slowdown is None else f"{self.slowdown:.2f}",
            f"{median(run.home_overhead_s / cores / run.elapsed_s for run in runs):.0%}",
            f"{median(sum(r.balanced.cpu_s_by_node) / r.native.cpu_s for r in self.rounds):.2f}",
            f"{median(r.native.elapsed_s for r in self.rounds):.0f}",
            " ".join(f"{median(sizes) / 1e6:.0f}" for sizes in zip(*busiest_first)),
        )


class Comparison:
    """The runs of another binary. Its wrong result does not fail the benchmark."""

    def __init__(self, name: str, rounds: list[Round]) -> None:
        self.name = name
        pairs = [(r.balanced, r.others[name]) for r in rounds]
        self.verdict = next((other.verdict for _, other in pairs if other.verdict != "right"), "right")
        self.speedup = median(r.native.elapsed_s / r.others[name].elapsed_s for r in rounds)
        self.times = [own.elapsed_s / other.elapsed_s for own, other in pairs]
        self.bytes = [sum(own.bytes_by_guest) / max(1, sum(other.bytes_by_guest)) for own, other in pairs]

    def text(self) -> str:
        if self.verdict != "right":
            return f"  {self.name}: {self.verdict}"
        ratios = f"time {_with_range(self.times)}, bytes {_with_range(self.bytes)}"
        return f"  {self.name}: speed-up {self.speedup:.2f}; ours divided by its: {ratios}"


def summary(rows: list[Row]) -> Iterable[str]:
    real = [row for row in rows if row.name != CONTROL and row.verdict == "right"]
    if real:
        yield f"median speed-up without the control: {median(row.speedup for row in real):.2f}"
    for name in real[0].comparisons() if real else ():
        yield _summary_against(name, real)
    if any(row.slowdown for row in real):
        slower = [row.name for row in real if row.slowdown and row.slowdown > SLOWDOWN_MAX]
        yield f"over 5 % slower than with balancing off: {', '.join(slower) or 'none'}"
    if costs := {row.name: row.recovery_cost for row in real if row.recovery_cost}:
        each = ", ".join(f"{name} {cost:.2f}" for name, cost in costs.items())
        yield f"time divided by that with --no-recovery: median {median(costs.values()):.2f}; {each}"
    if errors := [abs(row.estimate / row.speedup - 1) for row in real if row.estimate]:
        close = sum(error <= ESTIMATE_ERROR_MAX for error in errors)
        yield f"estimates within a quarter of the speed-up: {close} of {len(real)}"
    if delay_us := _median_if_any(r.balanced.added_delay_us for row in rows for r in row.rounds):
        yield f"measured addition to the round trip: {delay_us:.0f} us"
    low, high = CONTROL_RANGE
    if any(row.name == CONTROL and not low <= row.speedup <= high for row in rows):
        yield f"the control is outside {low} .. {high}, so these times are unreliable"


def _summary_against(name: str, rows: list[Row]) -> str:
    pairs = [(row, other) for row in rows if (other := row.comparisons()[name]).verdict == "right"]
    if not pairs:
        return f"{name} has no right result"
    own, its = median(row.speedup for row, _ in pairs), median(other.speedup for _, other in pairs)
    slower = ", ".join(row.name for row, other in pairs if median(other.times) > REGRESSION_MAX)
    return f"median speed-up divided by that of {name}: {own / its:.2f}; over 10 % slower: {slower or 'none'}"


def _with_range(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f}..{max(values):.2f})"


def _median_if_any(values: Iterable[float | None]) -> float | None:
    known = [value for value in values if value is not None]
    return median(known) if known else None
