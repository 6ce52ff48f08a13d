"""A figure is a measurement and its baseline from the same run.

A goal applies to their ratio, or to the measurement itself if there is no baseline.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

#: In these units, less is better, and the ratio is the baseline divided by the measurement.
_TIMES: Final = ("s", "ms")
#: The ratio of amounts must stay below its goal.
_AMOUNTS: Final = ("MB", "MiB", "s/GB")


@dataclass(frozen=True, slots=True)
class Figure:
    what: str
    unit: str
    value: float
    baseline: float | None = None
    against: str = ""  # what the baseline is
    goal: float | None = None  # None: for information

    @property
    def ratio(self) -> float:
        if self.baseline is None:
            return self.value
        return self.baseline / self.value if self.unit in _TIMES else self.value / self.baseline

    @property
    def missed(self) -> bool:
        return self.goal is not None and (self.ratio > self.goal if self.unit in _AMOUNTS else self.ratio < self.goal)

    @property
    def wanted(self) -> str:
        return "" if self.goal is None else f"{'≤' if self.unit in _AMOUNTS else '≥'} {number(self.goal)}"


def number(value: float) -> str:
    """Three significant digits, without an exponent."""
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 4):.3g}"


def mb_per_s(size: int, seconds: float) -> float:
    return size / seconds / 1e6


def table(figures: Iterable[Figure]) -> str:
    """Format figures as a Markdown table."""
    lines = ["| figure | measured | against | ratio | goal | reached |", "|---|---|---|---|---|---|"]
    for figure in figures:
        reached = "" if figure.goal is None else "**no**" if figure.missed else "yes"
        compared = (
            " | "
            if figure.baseline is None
            else f"{number(figure.baseline)} {figure.unit}, {figure.against} | {number(figure.ratio)}"
        )
        lines.append(f"| {figure.what} | {number(figure.value)} {figure.unit} | {compared} | {figure.wanted} | {reached} |")
    return "\n".join(lines)
