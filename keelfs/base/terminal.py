"""The output that rich draws: the two consoles, tables and progress bars. console.py has the rules for all output."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Final

from rich.cells import cell_len
from rich.console import Console
from rich.segment import Segment, Segments
from rich.table import Table
from rich.text import Text

from keelfs.base.printable import plain

if TYPE_CHECKING:  # slow to import, and most commands show no bar
    from rich.progress import ProgressColumn

#: How wide a table may be that goes into a file or a pipe: nothing is wrapped there.
TABLE_COLUMNS: Final = 10_000
_ROWS_MAX: Final = 500  # rich takes a millisecond to lay a row out

out = Console(highlight=False, soft_wrap=True, emoji=False)
err = Console(stderr=True, highlight=False, soft_wrap=True, emoji=False)


def table_width() -> int:
    """The columns that a table may use."""
    return out.width if out.is_terminal else TABLE_COLUMNS


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    cells = list(rows)
    if len(cells) > _ROWS_MAX:
        _print_long_table(title, columns, cells)
        return
    table = Table(
        title=Text(plain(title)) if title else None, title_justify="left", box=None, header_style="bold", pad_edge=False
    )
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in cells:
        table.add_row(*[Text(plain(str(cell))) for cell in row])
    options = out.options.update(width=table_width(), no_wrap=True, overflow="ignore")  # `print` can only narrow the console
    out.print(Segments(out.render(table, options)))


def _print_long_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table without wrapping any cell."""
    padded = map(_padded, zip_longest(columns, *rows, fillvalue=""))
    heading, *lines = ["  ".join(row).rstrip() for row in zip(*padded, strict=True)]
    if title:
        out.print(Text(plain(title)))
    out.print(Text(heading, "bold"))
    out.print(Segments([Segment("\n".join([*lines, ""]))]))


def _padded(column: Sequence[object]) -> list[str]:
    cells = list(map(str, column))
    if (whole := "".join(cells)).isascii() and whole.isprintable():
        width = max(map(len, cells))
        return [cell.ljust(width) for cell in cells]
    cells = list(map(plain, cells))
    width = max(map(cell_len, cells))
    return [cell + " " * (width - cell_len(cell)) for cell in cells]


@contextlib.contextmanager
def progress(
    description: str, total: int | None = 0, so_far: ProgressColumn | None = None, *more: ProgressColumn
) -> Iterator[Callable[..., None]]:
    """Show a bar on stderr, if that is a terminal. `total` is None if it is unknown. Yields a function for any thread, which
    takes `completed` or `advance`, and `total`."""
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    label = TextColumn(plain(description).replace("{", "{{").replace("}", "}}"), markup=False)
    columns = (label, BarColumn(), so_far or MofNCompleteColumn(), TimeRemainingColumn(), *more)
    with Progress(*columns, console=err, transient=True, disable=not err.is_terminal) as bar:
        yield partial(bar.update, bar.add_task(description, total=total))


@contextlib.contextmanager
def byte_progress(description: str, total: int = 0) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar for bytes. Yields a function that takes how many more there are, and the expected total."""
    from rich.progress import DownloadColumn

    with progress(description, total, DownloadColumn(binary_units=True)) as update:
        yield lambda count, size: update(advance=count, total=size)


@contextlib.contextmanager
def count_progress(description: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar for a count. Yields a function that takes how many more there are, and the expected total."""
    with progress(description) as update:
        yield lambda count, total: update(advance=count, total=total)


@contextlib.contextmanager
def rate_progress(description: str, total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar with bytes and their rate. `total` is None if it is unknown. Any thread may call the function."""
    from rich.progress import DownloadColumn, TransferSpeedColumn

    with progress(description, total, DownloadColumn(binary_units=True), TransferSpeedColumn()) as update:
        yield lambda count: update(advance=count)
