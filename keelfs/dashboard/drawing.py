"""The geometry of the treemap and the charts. Coordinates are percentages of the picture, from its top left corner."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

_ASPECT: Final = 2.4  # the treemap's aspect ratio on a laptop screen


class Box(NamedTuple):
    x: float
    y: float
    width: float
    height: float


def treemap(weights: Sequence[int]) -> list[Box]:
    """Return a box for each weight, with a proportional area. The weights must be positive and sorted in descending order.

    This is the squarified layout (Bruls, Huizing and van Wijk): boxes are added to a row along the shorter side of the free
    space for as long as that improves the row's worst aspect ratio.
    """
    total = sum(weights)
    areas = [weight * _ASPECT / total for weight in weights]
    boxes: list[Box] = []
    x = y = 0.0
    while areas:
        is_column = _ASPECT - x > 1 - y
        side = max(min(_ASPECT - x, 1 - y), 1e-9)
        count = 1
        while count < len(areas) and _worst_aspect_ratio(areas[: count + 1], side) <= _worst_aspect_ratio(areas[:count], side):
            count += 1
        row, areas = areas[:count], areas[count:]
        depth, along = sum(row) / side, 0.0
        for area in row:
            length = area / depth
            boxes.append(Box(x, y + along, depth, length) if is_column else Box(x + along, y, length, depth))
            along += length
        x, y = (x + depth, y) if is_column else (x, y + depth)
    return [Box(100 * box.x / _ASPECT, 100 * box.y, 100 * box.width / _ASPECT, 100 * box.height) for box in boxes]


def _worst_aspect_ratio(row: Sequence[float], side: float) -> float:
    square = (sum(row) / side) ** 2
    return max(max(row) / square, square / min(row))


class Polyline(NamedTuple):
    """A stretch of a chart's series between two gaps."""

    series: int
    points: str  # for SVG; at least two
    left: float
    right: float


class Chart(NamedTuple):
    lines: list[Polyline]
    top: int  # the value at the upper edge; the lower edge is at 0
    highest: float


def chart(
    series: Sequence[Sequence[tuple[float, float]]], unit: int, ends_s: tuple[float, float], gap_s: float = math.inf
) -> Chart:
    """Draw lines through (time, value) samples, oldest first. A line breaks where samples are more than `gap_s` apart.

    `unit` is 1024 for bytes and 1000 for counts. `ends_s` holds the times at the left and the right edge.
    """
    highest = max((value for samples in series for _, value in samples), default=0)
    scale = 1
    while scale * unit <= highest:
        scale *= unit
    top = next(step * scale for step in (2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, unit) if step * scale >= highest)
    lines: list[Polyline] = []
    for number, samples in enumerate(series):
        runs: list[list[tuple[float, float]]] = []
        for index, (time_s, value) in enumerate(samples):
            if not index or time_s - samples[index - 1][0] > gap_s:
                runs.append([])
            runs[-1].append((round(100 * (time_s - ends_s[0]) / max(ends_s[1] - ends_s[0], 1), 2), 100 - 100 * value / top))
        # Repeat the first point, so that a line with a single point is drawn as a dot.
        lines += (
            Polyline(number, " ".join(f"{x:.2f},{y:.2f}" for x, y in (run[0], *run)), run[0][0], run[-1][0]) for run in runs
        )
    return Chart(lines, top, highest)
