"""Takes the permissions of a clone into the model. They may be narrower if its source was in a restricted directory.

That they are narrow enough is for twin.py to judge.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import NamedTuple

from tests.kit.acl_text import ACCESS, to_text
from tests.system.whole.model import Place
from tests.system.whole.step import ROOT, Step
from tests.system.whole.tree import Tree


class _Permissions(NamedTuple):
    uid: int
    gid: int
    mode: int
    access: bytes


def confine(step: Step, tree: Tree, source: str, target: Place) -> None:
    """Check the permissions of root's clone of `source` in `tree`, and apply them to the model's copy at `target`."""
    model, real = step.model.top / target, _permissions(step.top / target)
    if model.is_symlink():
        return
    assert real == _permissions(model) or _is_restricted(tree, source), f"{target} has {real}, not {_permissions(model)}"
    _require_no_gain(target, real, _permissions(model))
    os.chown(model, real.uid, real.gid)
    if real.access:
        os.setxattr(model, ACCESS, real.access)
    model.chmod(stat.S_IMODE(real.mode))


def _require_no_gain(target: Place, copy: _Permissions, source: _Permissions) -> None:
    """Check that a copy gains no permission, and that its owner loses none."""
    assert (copy.uid, copy.gid) in ((source.uid, source.gid), (ROOT, source.gid)), target
    may_lose = 0o077 if copy.uid == source.uid else 0o077 | stat.S_ISUID | stat.S_ISGID
    assert (copy.mode | may_lose, copy.mode & source.mode) == (source.mode | may_lose, copy.mode), target
    assert bool(copy.access) == bool(source.access), target
    if source.access:
        for entry, before in zip(to_text(copy.access).split(","), to_text(source.access).split(","), strict=True):
            assert entry in (before, before[:-3] + "---"), target


def _is_restricted(tree: Tree, source: str) -> bool:
    """Return whether a directory above some name of `source` keeps anybody out."""
    names = [name for name, entry in tree.items() if name == source or entry.first_name == (tree[source].first_name or None)]
    for directory in (tree[str(parent)] for name in names for parent in Place(name).parents):
        acl = to_text(directory.xattrs[ACCESS]).split(",") if ACCESS in directory.xattrs else []
        if directory.mode & 0o111 != 0o111 or not all(entry.endswith("x") for entry in acl):
            return True
    return False


def _permissions(path: Path) -> _Permissions:
    info, has_acl = path.lstat(), ACCESS in os.listxattr(path, follow_symlinks=False)
    return _Permissions(info.st_uid, info.st_gid, info.st_mode, os.getxattr(path, ACCESS) if has_acl else b"")
