"""Draws figures as an SVG: for each, two bars on a scale of their own, and the ratio beside its goal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final
from xml.sax.saxutils import escape

from bench.models.figures import Figure, number

_WIDTH, _MARGIN, _TOP, _ROW, _BAR_MAX, _BAR_HEIGHT = 860, 16, 44, 74, 470, 16
_OWN, _BASELINE, _REACHED, _MISSED = "#1f6fb5", "#a9b1ba", "#1a7f37", "#c62828"
_STYLE: Final = 'font-family="sans-serif" font-size="13" fill="#1f2328"'


def _text(x: float, y: float, words: str, style: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(words)}</text>'


def _row(figure: Figure, top: int) -> Iterator[str]:
    verdict = f"ratio {number(figure.ratio)}, goal {figure.wanted}{': missed' if figure.missed else ''}"
    color = _MISSED if figure.missed else _REACHED
    yield _text(_MARGIN, top + 13, figure.what, 'font-weight="bold"')
    yield _text(_WIDTH - _MARGIN, top + 13, verdict, f'font-weight="bold" text-anchor="end" fill="{color}"')
    bars = ((figure.value, "", _OWN), (figure.baseline, f", {figure.against}", _BASELINE))
    for at, (value, label, fill) in enumerate(bars):
        y, length = top + 20 + at * (_BAR_HEIGHT + 3), max(1.0, _BAR_MAX * value / max(figure.value, figure.baseline))
        yield f'<rect x="{_MARGIN}" y="{y}" width="{length:.0f}" height="{_BAR_HEIGHT}" fill="{fill}"/>'
        yield _text(_MARGIN + length + 6, y + 13, f"{number(value)} {figure.unit}{label}")


def draw(title: str, figures: Sequence[Figure]) -> str:
    """Only figures with a goal are drawn."""
    judged = [figure for figure in figures if figure.goal is not None]
    height = _TOP + _ROW * len(judged)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" width="{_WIDTH}" role="img" {_STYLE}>',
        f"<title>{escape(title)}</title>",
        f'<rect width="{_WIDTH}" height="{height}" fill="#ffffff"/>',
        _text(_MARGIN, 26, title, 'font-size="17"'),
        *(line for at, figure in enumerate(judged) for line in _row(figure, _TOP + at * _ROW)),
        "</svg>\n",
    ]
    return "\n".join(lines)
