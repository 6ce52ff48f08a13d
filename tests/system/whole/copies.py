"""Models the permissions of a clone that is copied out of a restricted directory.

The model finds the ancestors of the source and the target itself, but applies the product's rule to them.
tests/unit/core/test_core_protection.py checks that rule.
"""

from __future__ import annotations

import itertools
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from keelfs.core.inode.protection import Permissions, lost_barriers
from tests.kit.acl_text import ACCESS, to_text
from tests.system.whole.model import Place
from tests.system.whole.step import ROOT, Step
from tests.system.whole.tree import Tree


def confine(step: Step, tree: Tree, source: str, target: Place) -> None:
    """Check the permissions of root's clone of `source` in `tree`, and apply them to the model's copy at `target`."""
    model, real = step.model.top / target, _permissions(step.top / target)
    if model.is_symlink():
        return
    target_ancestors = [_permissions(step.model.top / directory) for directory in target.parents[:-1]]
    allowed = {_permissions(model).copied_by(ROOT, barriers) for barriers in _barriers(tree, source, target_ancestors)}
    assert real in allowed, f"{target} has {real}, not one of {allowed}"
    _require_no_gain(target, real, _permissions(model))
    os.chown(model, real.uid, real.gid)
    if real.access:
        os.setxattr(model, ACCESS, real.access)
    model.chmod(stat.S_IMODE(real.mode))


def _require_no_gain(target: Place, copy: Permissions, source: Permissions) -> None:
    """Check, independently of the product's rule, that a copy gains no permission and that its owner loses none."""
    may_lose = 0o077 if copy.uid == source.uid else 0o077 | stat.S_ISUID | stat.S_ISGID
    assert (copy.mode | may_lose, copy.mode & source.mode) == (source.mode | may_lose, copy.mode), target
    assert bool(copy.access) == bool(source.access), target
    if source.access:
        for entry, before in zip(to_text(copy.access).split(","), to_text(source.access).split(","), strict=True):
            assert entry in (before, before[:-3] + "---"), target


def _barriers(tree: Tree, source: str, target_ancestors: list[Permissions]) -> Iterator[list[Permissions]]:
    """Yield each possible list of barriers: the directories that protect the source but not the copy.

    There can be several, because the model knows neither which hard link of a file counts, nor whether two directories with
    equal permissions are the same directory.
    """
    for name, entry in tree.items():
        if name == source or (entry.links > 1 and entry.first_name == tree[source].first_name):
            directories = [tree[str(directory)] for directory in Place(name).parents]
            source_ancestors = [
                Permissions(*ancestor.owner, ancestor.mode, ancestor.xattrs.get(ACCESS, b"")) for ancestor in directories
            ]
            equal = set(source_ancestors) & set(target_ancestors)
            for count in range(len(equal) + 1):
                for same in itertools.combinations(equal, count):
                    only_source, only_target = (
                        [ancestor for ancestor in ancestors if ancestor not in same]
                        for ancestors in (source_ancestors, target_ancestors)
                    )
                    yield lost_barriers(only_source, only_target, ROOT)


def _permissions(path: Path) -> Permissions:
    info, has_acl = path.lstat(), ACCESS in os.listxattr(path, follow_symlinks=False)
    return Permissions(info.st_uid, info.st_gid, info.st_mode, os.getxattr(path, ACCESS) if has_acl else b"")
