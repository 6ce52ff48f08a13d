"""A patch for the zygote: `keelfs demo` copies and compiles only a part of the checkout."""

from __future__ import annotations

from keelfs.cli.commands import demo


def patch() -> None:
    vars(demo)["_SKIP"] |= {"bench", "docs", "jepsen", "site", "tests", "admin", "csi", "fuseclient", "metaserver", "raft"}
