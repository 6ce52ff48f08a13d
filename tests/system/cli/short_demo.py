"""A patch for the zygote: `keelfs demo` copies and compiles only a part of the checkout."""

from __future__ import annotations

from keelfs.cli.commands import demo


def patch() -> None:
    part = demo.source_tree() / "keelfs/base"
    vars(demo)["source_tree"] = lambda: part
