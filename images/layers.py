"""Layers of an image: tar files whose bytes depend only on the names, modes and contents of their files."""

from __future__ import annotations

import fcntl
import hashlib
import io
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath


@dataclass(frozen=True)
class File:
    """A regular file, or a symbolic link if `link` is set, or a directory if `directory` is."""

    data: bytes = b""
    mode: int = 0o644
    link: str = ""
    directory: bool = False


#: By path, without a leading slash. Parent directories need no entries.
Tree = dict[str, File]


@dataclass(frozen=True)
class Layer:
    path: Path
    digest: str  # sha256:HEX


def digest_of(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def write_layer(tree: Tree, path: Path) -> Layer:
    """Write the files in the order of their names. They belong to root, and date from 1970."""
    parents = {str(parent) for name in tree for parent in PurePosixPath(name).parents} - {"."}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name, file in sorted((dict.fromkeys(parents, File(mode=0o755, directory=True)) | tree).items()):
            entry = tarfile.TarInfo(name)
            entry.type = tarfile.DIRTYPE if file.directory else tarfile.SYMTYPE if file.link else tarfile.REGTYPE
            entry.mode, entry.linkname, entry.size = file.mode, file.link, len(file.data)
            tar.addfile(entry, io.BytesIO(file.data))
    path.write_bytes(packed.getvalue())
    return Layer(path, digest_of(packed.getvalue()))


def cached_layer(cache: Path, name: str, inputs: bytes, make: Callable[[], Tree]) -> Layer:
    """The layer that was made from the same `inputs` before, or else a new one. Several processes may share the cache."""
    cache.mkdir(parents=True, exist_ok=True)
    path = cache / f"{name}-{hashlib.sha256(inputs).hexdigest()[:16]}.tar"
    with path.with_suffix(".digest").open("a+") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        record.seek(0)
        digest = record.read()
        if not digest:  # it is written last, so an interrupted build leaves none
            digest = write_layer(make(), path).digest
            record.write(digest)
    return Layer(path, digest)
