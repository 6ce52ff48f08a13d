"""Files that are replaced as a whole: a new one is written beside the old one and renamed over it."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import versions
from jepsen.history import INFO
from jepsen.workloads.workload import Hands

_SIZES: Final = (100, 5_000, 200_000)  # kept in the metadata, an object, an object of several pieces


class VersionsWorkload:
    name = "versions"
    promise = "A file that is replaced by rename is found as a whole, never older than before on a mount, and never lost."

    def prepare(self, root: Path) -> None:
        """The files are made by those who write them."""

    def program(self, root: Path, hands: Hands) -> Callable[[], None]:
        mine = f"v{hands.client}-{hands.process}"
        version = 0

        def step() -> None:
            nonlocal mine, version
            if hands.rng.random() < 0.3:
                version += 1
                if hands.ask("write", mine, version, lambda: replace(root / mine, version)).kind == INFO:
                    # It may be renamed later, over what comes next: so nothing comes next.
                    mine, version = f"v{hands.client}-{hands.process}", 0
                return
            names = sorted(name for name in _list(root) if "." not in name)
            if names:
                read(root, hands.rng.choice(names), hands)

        return step

    def finish(self, root: Path, hands: Hands) -> None:
        for name in sorted(os.listdir(root)):
            if "." not in name:
                read(root, name, hands, versions.FINAL)

    check = staticmethod(versions.check)


def _list(root: Path) -> list[str]:
    try:
        return os.listdir(root)
    except OSError:
        return []  # the next question meets the same error, and writes it down


def contents(version: int) -> bytes:
    """Of a size and with bytes that only this version has."""
    size = _SIZES[version % len(_SIZES)]
    return b"%d\n" % version + random.Random(version).randbytes(size)


def replace(path: Path, version: int) -> None:
    """As editors and package managers do it."""
    beside = path.with_name(f"{path.name}.{version}")
    with open(beside, "wb", buffering=0) as file:
        data = contents(version)
        while data:
            data = data[file.write(data) or 0 :]
        os.fsync(file.fileno())
    os.rename(beside, path)


def read(root: Path, name: str, hands: Hands, stage: str | None = None) -> None:
    def whole() -> int | str:
        data = (root / name).read_bytes()
        head = data.partition(b"\n")[0]
        version = int(head) if head.isdigit() else 0
        return version if data == contents(version) else versions.TORN

    # ESTALE: replaced twice while it was opened. The kernel looks a name up again only once, as with NFS.
    hands.ask("read", name, stage, whole, (errno.ESTALE,), changes=False)
