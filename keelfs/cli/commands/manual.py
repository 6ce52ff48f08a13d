"""`keelfs manual`: the pages that messages refer to."""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Annotated

import typer

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.manual import pages


def manual(
    name: Annotated[
        str, typer.Argument(metavar="[PAGE]", help="A page, or the target of a link. Without one, list the pages.")
    ] = "",
) -> None:
    """Print a page of the manual, as Markdown."""
    paths = pages()
    if not name:
        width = max(map(len, paths))
        for page, path in paths.items():
            typer.echo(f"{page:{width}}  {path.read_text('utf-8').splitlines()[0].removeprefix('# ')}")
        return
    parts = PurePosixPath(name.partition("#")[0].removesuffix(".md")).parts
    wanted = "/".join(part for part in parts if part not in ("..", "docs"))
    similar = [page for page in paths if f"/{page.casefold()}".endswith(f"/{wanted.casefold()}")]
    found = [wanted] if wanted in paths else similar
    if not found:
        raise ClientError(f"the manual has no page {name!r}; `keelfs manual` lists its pages", exit_code=ExitCode.USAGE)
    typer.echo("\n".join(paths[page].read_text("utf-8") for page in found), nl=False)
