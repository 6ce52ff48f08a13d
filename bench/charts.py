"""The charts of the documents, as SVG. The same figures give the same bytes, so a chart changes only with a measurement."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch

_COLOURS: Final = ("#1f6fb5", "#8fbce0")


def draw_ratios(file: Path, title: str, series: Mapping[str, Mapping[str, float]]) -> None:
    """Draw speed ratios as bars, with a line at 1. `series`: legend -> row -> ratio; one or two, with the same rows."""
    rows = list(next(iter(series.values())))
    thickness = 0.8 / len(series)
    # Text stays text, and the IDs of elements do not change from run to run.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "keelfs"}):
        figure = Figure(figsize=(8.5, 1.1 + 0.42 * len(rows)), layout="constrained")
        axes = figure.subplots()
        legend = []
        for number, (name, ratios) in enumerate(series.items()):
            places = [row + (number + 0.5) * thickness - 0.4 for row in range(len(rows))]
            bars = axes.barh(places, [ratios[row] for row in rows], thickness, color=_COLOURS[number])
            axes.bar_label(bars, fmt="{:.1f}\N{MULTIPLICATION SIGN}", padding=3, fontsize=9)
            legend.append(Patch(color=_COLOURS[number], label=name))
        line = axes.axvline(1, color="#555555", linestyle=":", linewidth=1, label="equal speed", zorder=0)
        axes.set_yticks(range(len(rows)), rows)
        axes.invert_yaxis()
        axes.margins(x=0.08, y=0.02)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(handles=[*legend, line], frameon=False, loc="upper right")
        figure.suptitle(title)
        figure.savefig(file, metadata={"Date": None, "Creator": None})
