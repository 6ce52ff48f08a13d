"""The geometry of the treemap and the charts. Coordinates are percentages of the picture, from its top left corner."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

_ASPECT: Final = 2.4  # the treemap's width by its height, on a laptop
_POWERS: Final = 7  # of 1000 or 1024, for values of 64 bits


class Box(NamedTuple):
    x: float
    y: float
    width: float
    height: float


def treemap(weights: Sequence[int]) -> list[Box]:
    """A box for each weight, with an area in proportion. The weights are positive, the largest first.

    This is the squarified layout (Bruls, Huizing and van Wijk): a row along the shorter side of the free space takes boxes
    while that makes its most oblong box more square.
    """
    total = sum(weights)
    areas = [weight * _ASPECT / total for weight in weights]
    boxes: list[Box] = []
    x = y = 0.0
    while areas:
        is_column = _ASPECT - x > 1 - y
        side = max(min(_ASPECT - x, 1 - y), 1e-9)
        count = 1
        while count < len(areas) and _oblong(areas[: count + 1], side) <= _oblong(areas[:count], side):
            count += 1
        row, areas = areas[:count], areas[count:]
        depth, along = sum(row) / side, 0.0
        for area in row:
            length = area / depth
            boxes.append(Box(x, y + along, depth, length) if is_column else Box(x + along, y, length, depth))
            along += length
        x, y = (x + depth, y) if is_column else (x, y + depth)
    return [Box(100 * box.x / _ASPECT, 100 * box.y, 100 * box.width / _ASPECT, 100 * box.height) for box in boxes]


def _oblong(row: Sequence[float], side: float) -> float:
    square = (sum(row) / side) ** 2
    return max(max(row) / square, square / min(row))


class Chart(NamedTuple):
    points: str  # for SVG
    top: int  # the value at the upper edge; the lower one is 0


def chart(samples: Sequence[tuple[int, int]], unit: int) -> Chart:
    """A line through at least two (time, value) pairs, oldest first. `unit`: 1024 for bytes, 1000 for counts."""
    first_s, span_s = samples[0][0], max(samples[-1][0] - samples[0][0], 1)
    highest = max(1, *(value for _, value in samples))
    scale = max(unit**power for power in range(_POWERS) if unit**power <= highest)
    top = next(step * scale for step in (2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, unit) if step * scale >= highest)
    return Chart(" ".join(f"{100 * (at_s - first_s) / span_s:.2f},{100 - 100 * one / top:.2f}" for at_s, one in samples), top)
