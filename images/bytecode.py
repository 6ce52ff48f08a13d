"""Compiled Python files. A container cannot write them, and would compile every module at every start."""

from __future__ import annotations

import hashlib
import importlib.util
import marshal
import os
import sys
import warnings
from pathlib import Path
from typing import Final

from images.layers import File, Tree

_UNCHECKED_HASH: Final = (1).to_bytes(4, "little")  # PEP 552: no time stamp, and no look at the source


def with_bytecode(tree: Tree, cache: Path | None = None) -> Tree:
    """The tree, and a .pyc file for each .py file. `cache` keeps them by name and contents."""
    # marshal records whether a string is interned. For these shared ones, that would depend on the files compiled before.
    for code in range(256):
        sys.intern(chr(code))
    compiled: Tree = {}
    for name, file in tree.items():
        if name.endswith(".py") and not file.link:
            folder, _, module = name.removesuffix(".py").rpartition("/")
            data = _cached(name, file.data, cache) if cache else _compiled(name, file.data)
            compiled[f"{folder}/__pycache__/{module}.{sys.implementation.cache_tag}.pyc"] = File(data)
    return tree | compiled


def _compiled(name: str, source: bytes) -> bytes:
    with warnings.catch_warnings(action="ignore"):  # about other people's code
        code = compile(source, f"/{name}", "exec", dont_inherit=True, optimize=0)
    return importlib.util.MAGIC_NUMBER + _UNCHECKED_HASH + importlib.util.source_hash(source) + marshal.dumps(code)


def _cached(name: str, source: bytes, cache: Path) -> bytes:
    path = cache / hashlib.sha256(f"{sys.version}\0{name}\0".encode() + source).hexdigest()
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(f".{os.getpid()}")
        unfinished.write_bytes(_compiled(name, source))
        unfinished.replace(path)
    return path.read_bytes()
