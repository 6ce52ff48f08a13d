"""The table of rates, ratios and CPU times, and its chart."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import astuple
from pathlib import Path
from statistics import geometric_mean, median
from typing import Final

from bench.io500.patterns import EPOCHS, Pattern, Sample
from bench.models.figures import number

KEELFS, JUICEFS, LOCAL = "keelfs", "juicefs", "local"
_BOTH: Final = "both reads"
_HEAD: Final = (
    "| pattern | KeelFS | JuiceFS | ratio | local disk | CPU of KeelFS | CPU of JuiceFS |\n|---|---|---|---|---|---|---|"
)

Rounds = Mapping[str, Sequence[Mapping[str, Sample]]]  # by system, round and phase


def table(results: Mapping[Pattern, Rounds]) -> str:
    """Render the medians in Markdown. The two read epochs count as one result; their separate ratios are in parentheses."""
    lines, median_ratios = [_HEAD], []
    for pattern, rounds in results.items():
        for phase in (*pattern.phases, *([_BOTH] if EPOCHS[0] in pattern.phases else [])):
            ours, theirs, local = (
                [_sample(phases, phase) for phases in rounds.get(name, ())] for name in (KEELFS, JUICEFS, LOCAL)
            )
            ratios = [juicefs.seconds / keelfs.seconds for keelfs, juicefs in zip(ours, theirs, strict=False)]
            if ratios and phase not in EPOCHS:
                median_ratios.append(median(ratios))
            rates = _rate(pattern, ours), _rate(pattern, theirs), _ratio(phase, ratios), _rate(pattern, local)
            lines.append(
                f"| {pattern.title}: {phase} | {' | '.join(rates)} | {_cpu(pattern, ours)} | {_cpu(pattern, theirs)} |"
            )
    if median_ratios:
        mean, behind = geometric_mean(median_ratios), sum(ratio < 1 for ratio in median_ratios)
        lines.append(
            f"\nThe geometric mean of the ratios is **{mean:.2f}**. KeelFS is behind in {behind} of {len(median_ratios)}."
        )
    return "\n".join(lines)


def _sample(phases: Mapping[str, Sample], phase: str) -> Sample:
    if phase != _BOTH:
        return phases[phase]
    return Sample(*(sum(pair) / 2 for pair in zip(*(astuple(phases[epoch]) for epoch in EPOCHS), strict=True)))


def _ratio(phase: str, ratios: Sequence[float]) -> str:
    if not ratios:
        return "-"
    if phase in EPOCHS:
        return f"({median(ratios):.2f})"
    return f"**{median(ratios):.2f}**" + (f", {min(ratios):.2f} to {max(ratios):.2f}" if len(ratios) > 1 else "")


def _rate(pattern: Pattern, samples: Sequence[Sample]) -> str:
    unit = "files/s" if pattern.counts_files else "MB/s"
    return f"{number(median(pattern.amount / sample.seconds for sample in samples))} {unit}" if samples else "-"


def _cpu(pattern: Pattern, samples: Sequence[Sample]) -> str:
    if not samples:
        return "-"
    mounts = median(sample.mounts_cpu_s for sample in samples) / pattern.amount
    servers = median(sample.servers_cpu_s for sample in samples) / pattern.amount
    if pattern.counts_files:
        return f"{mounts * 1e6:,.0f} + {servers * 1e6:,.0f} µs"
    return f"{mounts * 1e3:.2f} + {servers * 1e3:.2f} s/GB"


def draw(text: str, file: Path) -> None:
    """Draw a chart of the table's bold ratios, which are the ones in its geometric mean."""
    from bench import charts  # matplotlib is slow to import

    ratios = {row: float(ratio) for row, ratio in re.findall(r"^\| (.+?) \|.* \*\*([\d.]+)\*\*", text, re.MULTILINE)}
    charts.draw_ratios(file, "The patterns of IO500: speed relative to JuiceFS", {"KeelFS, three nodes": ratios})
