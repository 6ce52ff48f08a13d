"""Draws the documentation's charts as SVG. The output is deterministic, so a chart changes only when its data does."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator

_COLORS: Final = ("#1f6fb5", "#8fbce0")
_LINE_COLORS: Final = ("#1f6fb5", "#d9822b", "#2e8b6b")


def _stable_svg() -> AbstractContextManager[None]:
    """Keep text as text, and the IDs of elements the same from run to run."""
    return matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "keelfs"})


def draw_ratios(file: Path, title: str, series: Mapping[str, Mapping[str, float]]) -> None:
    """Draw speed ratios as bars, with a line at 1.

    `series` maps legend -> row -> ratio. There may be one or two series, with the same rows.
    """
    rows = list(next(iter(series.values())))
    thickness = 0.8 / len(series)
    with _stable_svg():
        figure = Figure(figsize=(8.5, 1.1 + 0.42 * len(rows)), layout="constrained")
        axes = figure.subplots()
        legend = []
        for number, (name, ratios) in enumerate(series.items()):
            positions = [row + (number + 0.5) * thickness - 0.4 for row in range(len(rows))]
            bars = axes.barh(positions, [ratios[row] for row in rows], thickness, color=_COLORS[number])
            axes.bar_label(bars, fmt="{:.1f}\N{MULTIPLICATION SIGN}", padding=3, fontsize=9)
            legend.append(Patch(color=_COLORS[number], label=name))
        line = axes.axvline(1, color="#555555", linestyle=":", linewidth=1, label="equal speed", zorder=0)
        axes.set_yticks(range(len(rows)), rows)
        axes.invert_yaxis()
        axes.margins(x=0.08, y=0.02)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(handles=[*legend, line], frameon=False, loc="upper right")
        figure.suptitle(title)
        figure.savefig(file, metadata={"Date": None, "Creator": None})


def draw_growth(file: Path, title: str, panels: Mapping[str, Mapping[str, Mapping[int, float]]]) -> None:
    """Draw cost against the number of nodes, on logarithmic axes.

    `panels` maps title -> legend -> nodes -> cost. All panels must have the same legends.
    """
    with _stable_svg():
        figure = Figure(figsize=(8.5, 4), layout="constrained")
        for axes, (name, series) in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels.items(), strict=True):
            for (legend, costs), color in zip(series.items(), _LINE_COLORS, strict=False):
                axes.loglog(list(costs), list(costs.values()), "o-", color=color, label=legend)
                offset = (-8, 6) if color == _LINE_COLORS[0] else (8, -13)  # the lines may be close
                for nodes, cost in costs.items():
                    label = f"{cost:.2g}" if cost < 10 else f"{cost:.0f}"
                    axes.annotate(label, (nodes, cost), offset, textcoords="offset points", ha="center", color=color, size=9)
            sizes = sorted({nodes for costs in series.values() for nodes in costs})
            axes.set_xticks(sizes, [f"{nodes:,}" for nodes in sizes])
            axes.yaxis.set_major_locator(LogLocator(subs=(1, 3)))
            axes.yaxis.set_major_formatter("{x:g}")
            axes.minorticks_off()
            axes.margins(0.12)
            axes.set_xlabel("nodes")
            axes.set_title(name, size=10)
            axes.spines[["top", "right"]].set_visible(False)
        figure.legend(handles=figure.axes[0].get_lines(), frameon=False, loc="outside lower center", ncols=3, fontsize=9)
        figure.suptitle(title)
        figure.savefig(file, metadata={"Date": None, "Creator": None})
