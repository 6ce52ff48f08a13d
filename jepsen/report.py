"""Renders a run as a self-contained HTML page: throughput, latencies and faults over time, and any counterexamples."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from html import escape
from typing import Any, Final

from jepsen.checkers.verdict import Violation
from jepsen.history import OK, History, Operation
from jepsen.judge import Judgement
from jepsen.summary import describe_restarts

_WIDTH: Final = 1000
_LEFT: Final = 60
_HEIGHT: Final = 160
_ROW: Final = 32
_LABEL_CHARS_MAX: Final = 60
_BIN_S: Final = 0.25
_DOTS_MAX: Final = 5000
_DECADES: Final = (-1, 5)  # of milliseconds: 0.1 ms to 100 s
_STYLE: Final = """
body{font:15px/1.5 system-ui,sans-serif;max-width:1080px;margin:2em auto;padding:0 1em;color:#222;background:#fff}
h1{font-size:1.5em}h2{font-size:1.15em;margin-top:2em}svg{width:100%;height:auto;display:block}
table{border-collapse:collapse}td,th{padding:.2em .8em .2em 0;text-align:left;vertical-align:top}
th{border-bottom:1px solid #999}pre,code{background:#f4f4f4;padding:.2em .4em;overflow-x:auto}pre{padding:.8em}
.pass{color:#176b2c}.violation{color:#b00020}.undecided{color:#8a5a00}
text{font:11px
system-ui,sans-serif;fill:#555}.fault{fill:#f2c6a0;opacity:.55}.ok{fill:#2f6fb0}.bad{fill:#b00020}.line{stroke:#ddd}
"""


class _Scale:
    """Maps times in seconds to x coordinates in pixels."""

    def __init__(self, begin: float, end: float) -> None:
        self.begin, self.end = begin, max(end, begin + 0.001)

    def x(self, at: float) -> float:
        clamped = min(max(at, self.begin), self.end)
        return round(_LEFT + (clamped - self.begin) / (self.end - self.begin) * (_WIDTH - _LEFT - 10), 1)


def render(history: History, judgement: Judgement, summary: dict[str, Any]) -> str:
    """Return the HTML page of a run."""
    about, operations = history.about, history.operations
    ends = [
        operation.returned if operation.is_determinate else operation.called for operation in (*operations, *history.faults)
    ]
    scale = _Scale(0.0, max(ends, default=1.0))
    counts = ", ".join(f"{count} {kind}" for kind, count in summary["operations"].items())
    parts = [
        f"<h1>{escape(about['workload'])} under {escape(about['nemesis'])}: "
        f"<span class={judgement.verdict}>{judgement.verdict}</span></h1>",
        f"<p>{escape(judgement.why)}</p>" if judgement.why else "",
        f"<p>{len(operations)} operations ({counts}). Run again with</p><pre>{escape(about['command'])}</pre>",
        *(f"<p>{escape(line)}</p>" for line in describe_restarts(summary)),
        *(_violation(violation) for violation in judgement.violations[:20]),
        "<h2>Operations per second</h2>",
        _plot(history.faults, scale, _rates(operations, scale)),
        "<h2>Latency</h2>",
        _plot(history.faults, scale, _latencies(operations, scale)),
        "<h2>Faults</h2>",
        _faults(summary["faults"]),
        "<h2>What was run</h2>",
        _table(("", ""), ((key, value) for key, value in about.items() if key not in ("format", "command"))),
    ]
    title = escape(f"{about['workload']} under {about['nemesis']}: {judgement.verdict}")
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{title}</title><style>{_STYLE}</style>\n'
        + "\n".join(parts)
        + "</html>\n"
    )


def _plot(faults: Iterable[Operation], scale: _Scale, marks: list[str], height: int = _HEIGHT) -> str:
    """Return an SVG plot of `marks`, with a shaded band for each fault and a time axis."""
    bands = []
    for fault in faults:
        left, right = scale.x(fault.called), scale.x(fault.returned)
        title = f"{fault.op}: {fault.result}, {fault.called:.1f} s to {min(fault.returned, scale.end):.1f} s"
        bands.append(
            f'<rect class="fault" x="{left}" y="0" width="{max(right - left, 1):.1f}" height="{height}">'
            f"<title>{escape(title)}</title></rect>"
        )
    step = _tick(scale.end - scale.begin)
    first = math.ceil(scale.begin / step)
    ticks = [
        f'<text x="{scale.x(number * step)}" y="{height + 14}" text-anchor="middle">{number * step:g} s</text>'
        for number in range(first, int(scale.end / step) + 1)
    ]
    return f'<svg viewBox="0 0 {_WIDTH} {height + 20}">{"".join(bands)}{"".join(marks)}{"".join(ticks)}</svg>'


def _tick(span: float) -> float:
    """Return a round step that divides `span` into about ten ticks."""
    base = 10.0 ** math.floor(math.log10(span / 10))
    return next(base * factor for factor in (1, 2, 5, 10) if base * factor >= span / 10)


def _rates(operations: Sequence[Operation], scale: _Scale) -> list[str]:
    successes = Counter(int(operation.returned / _BIN_S) for operation in operations if operation.kind == OK)
    peak = max(successes.values(), default=1)
    width = max(scale.x(_BIN_S) - scale.x(0) - 0.5, 0.5)
    marks = []
    for number, count in sorted(successes.items()):
        height = count / peak * (_HEIGHT - 15)
        position = f'x="{scale.x(number * _BIN_S)}" y="{_HEIGHT - height:.1f}"'
        marks.append(f'<rect class="ok" {position} width="{width:.1f}" height="{height:.1f}"/>')
    return [*marks, f'<text x="0" y="20">{peak / _BIN_S:.0f}/s</text>', f'<text x="0" y="{_HEIGHT}">0</text>']


def _latencies(operations: Sequence[Operation], scale: _Scale) -> list[str]:
    """Plot latency against invocation time, on a logarithmic scale. Sampling always keeps the slowest operations."""
    low, high = _DECADES

    def y(milliseconds: float) -> float:
        fraction = (min(max(math.log10(max(milliseconds, 1e-9)), low), high) - low) / (high - low)
        return round(_HEIGHT - fraction * (_HEIGHT - 10), 1)

    marks = []
    for decade in range(low, high + 1):
        marks.append(f'<line class="line" x1="{_LEFT}" x2="{_WIDTH}" y1="{y(10**decade)}" y2="{y(10**decade)}"/>')
        marks.append(f'<text x="0" y="{y(10**decade) + 4}">{10**decade:g} ms</text>')
    slowest_first = sorted(
        (operation for operation in operations if operation.is_determinate),
        key=lambda operation: operation.called - operation.returned,
    )
    shown = slowest_first[: _DOTS_MAX // 5]
    rest = slowest_first[_DOTS_MAX // 5 :]
    shown += rest[:: max(1, len(rest) // (_DOTS_MAX * 4 // 5))]
    for operation in shown:
        kind = "ok" if operation.kind == OK else "bad"
        latency_ms = (operation.returned - operation.called) * 1000
        marks.append(f'<circle class="{kind}" cx="{scale.x(operation.called)}" cy="{y(latency_ms)}" r="1.3"/>')
    return marks


def _violation(violation: Violation) -> str:
    """Render a violation: its message, and its operations as a timeline and as text."""
    parts = [f"<h2 class=violation>{escape(violation.law)}</h2><p>{escape(violation.what)}</p>"]
    if violation.evidence:
        parts.append(_bars(violation.evidence))
        parts.append(f"<pre>{escape(chr(10).join(map(str, violation.evidence)))}</pre>")
    return "".join(parts)


def _bars(evidence: Sequence[Operation]) -> str:
    """Render a timeline with a row per process, and a labeled bar from each invocation to its completion."""
    moments = [operation.called for operation in evidence] + [
        operation.returned for operation in evidence if operation.is_determinate
    ]
    margin = (max(moments) - min(moments)) * 0.05 or 0.001
    scale = _Scale(min(moments) - margin, max(moments) + margin)
    processes = sorted({(operation.client, operation.process) for operation in evidence})
    marks = []
    for row, (client, process) in enumerate(processes):
        top = row * _ROW
        marks.append(f'<text x="0" y="{top + 25}">{client}/{process}</text>')
        for operation in evidence:
            if (operation.client, operation.process) != (client, process):
                continue
            left, right = scale.x(operation.called), scale.x(operation.returned)
            kind = "ok" if operation.is_determinate else "bad"
            marks.append(f'<rect class="{kind}" x="{left}" y="{top + 15}" width="{max(right - left, 2):.1f}" height="12">')
            marks.append(f"<title>{escape(str(operation))}</title></rect>")
            side = "start" if left < _WIDTH * 0.7 else "end"
            marks.append(f'<text x="{left if side == "start" else right}" y="{top + 11}" text-anchor="{side}">')
            marks.append(f"{escape(_label(operation))}</text>")
    return _plot((), scale, marks, len(processes) * _ROW + 4)


def _label(operation: Operation) -> str:
    """Return an operation's label, truncated because values can be long."""
    argument = "" if operation.value is None else f" {json.dumps(operation.value)}"
    outcome = "" if operation.result is None and operation.value is not None else f" -> {json.dumps(operation.result)}"
    return f"{operation.op}{argument}{outcome}"[:_LABEL_CHARS_MAX]


def _faults(faults: Sequence[dict[str, Any]]) -> str:
    if not faults:
        return "<p>None.</p>"
    head = ("from", "to", "fault", "", "longest time without success", "p99 before", "during", "after")
    rows = (
        (
            f"{fault['begin_s']:.1f} s",
            f"{fault['end_s']:.1f} s",
            fault["name"],
            fault["what"],
            f"{fault['gap_s']:.2f} s",
            *(
                ("-" if fault[f"p99_{when}_ms"] is None else f"{fault[f'p99_{when}_ms']:g} ms")
                for when in ("before", "during", "after")
            ),
        )
        for fault in faults
    )
    return _table(head, rows)


def _table(head: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    lines = ["".join(f"<td>{escape(str(cell))}</td>" for cell in row) for row in rows]
    return f"<table><tr>{''.join(f'<th>{escape(cell)}</th>' for cell in head)}</tr><tr>{'</tr><tr>'.join(lines)}</tr></table>"
