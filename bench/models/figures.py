"""A figure is a measurement and its baseline from the same run."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

#: In these units, less is better, and the ratio is the baseline divided by the measurement.
_TIMES: Final = ("s", "ms")


@dataclass(frozen=True, slots=True)
class Figure:
    what: str
    unit: str
    value: float
    baseline: float | None = None
    against: str = ""  # what the baseline is


def number(value: float) -> str:
    """Three significant digits, without an exponent."""
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 4):.3g}"


def mb_per_s(size: int, seconds: float) -> float:
    return size / seconds / 1e6


def table(figures: Iterable[Figure]) -> str:
    """Format figures as a Markdown table."""
    lines = ["| figure | measured | against | ratio |", "|---|---|---|---|"]
    for figure in figures:
        compared = " | "
        if figure.baseline is not None:
            ratio = figure.baseline / figure.value if figure.unit in _TIMES else figure.value / figure.baseline
            compared = f"{number(figure.baseline)} {figure.unit}, {figure.against} | {number(ratio)}"
        lines.append(f"| {figure.what} | {number(figure.value)} {figure.unit} | {compared} |")
    return "\n".join(lines)
