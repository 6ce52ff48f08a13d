"""The versions workload: files are replaced atomically, by writing a temporary file and renaming it."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.checkers import versions
from jepsen.history import INFO
from jepsen.workloads.workload import Recorder

_SIZES: Final = (100, 5_000, 200_000)  # inline data, a small object, and an object of several segments


class VersionsWorkload:
    name = "versions"
    promise = (
        "A file that is replaced by rename is never torn, never goes back to an older version on a mount, and is never lost."
    )

    def prepare(self, root: Path) -> None:
        """No setup is needed: the writers create their files."""

    def program(self, root: Path, recorder: Recorder) -> Callable[[], None]:
        own_file = f"v{recorder.client}-{recorder.process}"
        version = 0

        def step() -> None:
            nonlocal own_file, version
            if recorder.rng.random() < 0.3:
                version += 1
                if recorder.invoke("write", own_file, version, lambda: replace(root / own_file, version)).kind == INFO:
                    # The rename's outcome is unknown. It could still take effect and overwrite a later version, so continue
                    # with a new file.
                    own_file, version = f"v{recorder.client}-{recorder.process}", 0
                return
            names = sorted(name for name in _list(root) if "." not in name)
            if names:
                read(root, recorder.rng.choice(names), recorder)

        return step

    def finish(self, root: Path, recorder: Recorder) -> None:
        for name in sorted(os.listdir(root)):
            if "." not in name:
                read(root, name, recorder, versions.FINAL)

    check = staticmethod(versions.check)


def _list(root: Path) -> list[str]:
    try:
        return os.listdir(root)
    except OSError:
        return []  # the next operation hits the same error, and records it


def contents(version: int) -> bytes:
    """Return the unique contents of a version."""
    size = _SIZES[version % len(_SIZES)]
    return b"%d\n" % version + random.Random(version).randbytes(size)


def replace(path: Path, version: int) -> None:
    """Replace a file with write, fsync and rename, as editors and package managers do."""
    temporary = path.with_name(f"{path.name}.{version}")
    with open(temporary, "wb", buffering=0) as file:
        data = contents(version)
        while data:
            data = data[file.write(data) or 0 :]
        os.fsync(file.fileno())
    os.rename(temporary, path)


def read(root: Path, name: str, recorder: Recorder, stage: str | None = None) -> None:
    def read_version() -> int | str:
        data = (root / name).read_bytes()
        head = data.partition(b"\n")[0]
        version = int(head) if head.isdigit() else 0
        return version if data == contents(version) else versions.TORN

    # ESTALE means that the file was replaced twice during the open. The kernel retries a lookup only once, as with NFS.
    recorder.invoke("read", name, stage, read_version, (errno.ESTALE,), changes=False)
