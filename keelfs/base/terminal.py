"""The output that rich draws: the two consoles, tables and progress bars. console.py has the rules for all output."""

from __future__ import annotations

import contextlib
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from rich.cells import cell_len
from rich.console import Console
from rich.segment import Segment, Segments
from rich.text import Text

from keelfs.base.printable import plain

if TYPE_CHECKING:  # slow to import, and most commands show no bar
    from rich.progress import ProgressColumn

#: The table width for files and pipes, large enough that nothing wraps.
TABLE_COLUMNS: Final = 10_000
_GAP: Final = "  "
_INDENT: Final = "    "

out = Console(highlight=False, soft_wrap=True, emoji=False)
err = Console(stderr=True, highlight=False, soft_wrap=True, emoji=False)


def table_width() -> int:
    """Return the width available to a table, in characters."""
    return out.width if out.is_terminal else TABLE_COLUMNS


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table. If a row is too wide for the terminal, its remaining cells go on extra lines, as "heading: cell"."""
    headings, *cells = zip(*map(_padded, zip_longest(columns, *rows, fillvalue="")), strict=True)
    if out.is_terminal:
        width = out.width
        visible_headings = headings[: _fitting(headings, width)]
        lines = [line for row in cells for line in _folded(headings, row, _fitting(row[: len(visible_headings)], width), width)]
    else:
        visible_headings, lines = headings, list(map(_line, cells))
    if title:
        out.print(Text(plain(title)))
    out.print(Text(_line(visible_headings), "bold"))
    out.print(Segments([Segment("\n".join([*lines, ""]))]))


def _line(cells: Sequence[str]) -> str:
    return _GAP.join(cells).rstrip()


def _fitting(cells: Sequence[str], width: int) -> int:
    """Count the cells that fit on a line, from the left. The first one always counts."""
    return next((count for count in range(len(cells), 1, -1) if cell_len(_line(cells[:count])) <= width), 1)


def _folded(headings: Sequence[str], row: Sequence[str], count: int, width: int) -> list[str]:
    """Return the lines of a row: the first `count` cells in their columns, and the other cells on indented lines below.

    A cell is wrapped, at its spaces, only if it is longer than a whole line.
    """
    overflow: list[str] = []
    for heading, cell in zip(headings[count:], row[count:], strict=True):
        if not cell.strip():
            continue
        text = f"{heading.strip()}: {cell.rstrip()}".removeprefix(": ")
        if overflow and cell_len(overflow[-1] + _GAP + text) <= width:
            overflow[-1] += _GAP + text
        else:
            parts = textwrap.wrap(text, max(width - len(_INDENT), 1), break_long_words=False, break_on_hyphens=False)
            overflow += [(_INDENT if cell_len(_INDENT + part) <= width else "") + part for part in parts]
    return [_line(row[:count]), *overflow]


def _padded(column: Sequence[object]) -> list[str]:
    cells = list(map(str, column))
    if (text := "".join(cells)).isascii() and text.isprintable():
        width = max(map(len, cells))
        return [cell.ljust(width) for cell in cells]
    cells = list(map(plain, cells))
    width = max(map(cell_len, cells))
    return [cell + " " * (width - cell_len(cell)) for cell in cells]


@contextlib.contextmanager
def progress(
    description: str, total: int | None = 0, so_far: ProgressColumn | None = None, *extra_columns: ProgressColumn
) -> Iterator[Callable[..., None]]:
    """Show a progress bar on stderr, if that is a terminal. `total` is None if it is unknown.

    Yields a thread-safe update function with the keywords `completed` or `advance`, and `total`.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    label = TextColumn(plain(description).replace("{", "{{").replace("}", "}}"), markup=False)
    columns = (label, BarColumn(), so_far or MofNCompleteColumn(), TimeRemainingColumn(), *extra_columns)
    with Progress(*columns, console=err, transient=True, disable=not err.is_terminal) as bar:
        yield partial(bar.update, bar.add_task(description, total=total))


@contextlib.contextmanager
def byte_progress(description: str, total: int = 0) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar for bytes. Yields a function that takes (increment, expected total)."""
    from rich.progress import DownloadColumn

    with progress(description, total, DownloadColumn(binary_units=True)) as update:
        yield lambda count, size: update(advance=count, total=size)


@contextlib.contextmanager
def count_progress(description: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar for a count. Yields a function that takes (increment, expected total)."""
    with progress(description) as update:
        yield lambda count, total: update(advance=count, total=total)


@contextlib.contextmanager
def rate_progress(description: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar for bytes, with their rate. Yields a thread-safe function that takes an increment.

    `total` is None if it is unknown.
    """
    from rich.progress import DownloadColumn, TransferSpeedColumn

    with progress(description, total, DownloadColumn(binary_units=True), TransferSpeedColumn()) as update:
        yield lambda count: update(advance=count)
