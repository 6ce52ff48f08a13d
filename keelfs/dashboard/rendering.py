"""The templates and their filters. Every value is escaped for HTML, and its unprintable characters are made visible."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

import jinja2
from markupsafe import Markup

from keelfs import __version__
from keelfs.admin.volume import quota_view, volume_view
from keelfs.base.errors import ClientError
from keelfs.base.owner_names import GROUPS, USERS
from keelfs.base.printable import plain
from keelfs.base.wording import age_text, duration_text, rate_text, size_text, time_text
from keelfs.core.space.fullness import NEARLY_FULL
from keelfs.csi.view.survey import TABLES
from keelfs.dashboard.advice import sentence
from keelfs.dashboard.visit import place_text, url
from keelfs.protos import text_names

NOTHING: Final = "\N{EN DASH}"


def _text(value: object) -> str:
    if isinstance(value, Markup):
        return value
    return plain(os.fsdecode(value) if isinstance(value, bytes) else str(value))


def _breakable(path: object) -> Markup:
    """A path as HTML in which lines may break after the slashes."""
    return Markup("/<wbr>").join(_text(path).split("/"))


def _prose(text: str) -> Markup:
    """Render text as HTML, with the commands between backticks as code."""
    parts = plain(text).split("`")
    return Markup().join(Markup("<code>{}</code>").format(part) if index % 2 else part for index, part in enumerate(parts))


_FILTERS: Final[dict[str, Callable[..., object]]] = {
    "text": _text,
    "exact_path": lambda message: text_names.read(message, "path"),
    "size": lambda size: size_text(int(size)),
    "flow": lambda per_s: f"{size_text(int(per_s))}/s" if per_s >= 1 else NOTHING,
    "number": lambda number: f"{number:,}",
    "rate": rate_text,
    "duration": lambda seconds: duration_text(seconds) if seconds else NOTHING,
    "microseconds": lambda count: duration_text(count / 1e6),
    "age": lambda seconds: age_text(int(seconds)),
    "moment": lambda seconds: time_text(int(seconds) * 10**9).partition(".")[0],
    "percent": lambda share: f"{share:.0%}",
    "user": USERS.name,
    "group": GROUPS.name,
    "breakable": _breakable,
    "prose": _prose,
    "sentence": lambda text: _prose(sentence(str(text))),
}


def environment() -> jinja2.Environment:
    env = jinja2.Environment(
        loader=jinja2.PackageLoader("keelfs.dashboard"),
        autoescape=True,
        finalize=_text,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    env.filters.update(_FILTERS)
    env.tests["failed"] = lambda value: isinstance(value, ClientError)
    env.globals.update(url=url, place=place_text, version=__version__, NOTHING=NOTHING, TABLES=TABLES, NEARLY_FULL=NEARLY_FULL)
    env.globals.update(fullness=quota_view.fullness, quota_view=quota_view, volume_view=volume_view)
    return env
