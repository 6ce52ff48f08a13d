"""File systems mounted on a volume's directories, as in pods and Apptainer. They must stay mounted through all faults."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.system.whole.tree import MOUNTED

_TMPFS, _BIND, _ELSEWHERE = (f"{MOUNTED}{kind}" for kind in ("tmpfs", "bind", "elsewhere"))
_MARK: Final = "mark"


class Submounts:
    """Mounts a tmpfs, a bind mount of `source`, and a tmpfs in another mount namespace in each of `directories`.

    `bare` is a bind mount of `top` without these submounts.
    """

    def __init__(self, top: Path, directories: Iterable[Path], source: Path) -> None:
        self._own: list[Path] = []
        elsewhere = []
        for directory in directories:
            for name in (_TMPFS, _BIND, _ELSEWHERE):
                (directory / name).mkdir(parents=True, exist_ok=True)
            subprocess.run(["mount", "-t", "tmpfs", "none", directory / _TMPFS], check=True)
            subprocess.run(["mount", "--bind", source, directory / _BIND], check=True)
            self._own += [directory / _TMPFS, directory / _BIND]
            elsewhere.append(directory / _ELSEWHERE)
        script = 'for path; do mount -t tmpfs none "$path" || exit; done; echo mounted; exec cat'
        command = ["unshare", "--mount", "sh", "-c", script, "sh", *map(str, elsewhere)]
        self._namespace = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._namespace.stdout is not None
        assert self._namespace.stdout.readline() == b"mounted\n"
        self._all = [*self._own, *(Path(f"/proc/{self._namespace.pid}/root{path}") for path in elsewhere)]
        for path in self._all:
            (path / _MARK).touch()
        self.bare = top.with_suffix(".bare")
        self.bare.mkdir(exist_ok=True)
        subprocess.run(["mount", "--bind", top, self.bare], check=True)
        self._own.append(self.bare)

    def check(self) -> None:
        unmounted = [str(path) for path in self._all if not (path / _MARK).exists()]
        assert not unmounted, f"these are no longer mounted: {unmounted}"

    def close(self) -> None:
        self._namespace.communicate()
        subprocess.run(["umount", "--no-canonicalize", "--lazy", *self._own], check=False, capture_output=True)
