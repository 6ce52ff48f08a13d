"""Repairs policies (I61).

A directory whose policy is lost becomes exempt. Otherwise the policy of an ancestor could remove its files.
"""

from __future__ import annotations

from keelfs.core import codec, keys
from keelfs.core.inode import xattrs
from keelfs.core.invariants import State
from keelfs.core.invariants.policies import is_valid, key_of, texts
from keelfs.core.lifecycle import rules
from keelfs.core.repair.planned_changes import PlannedChanges, RepairNotes


def repair(planned: PlannedChanges, state: State, notes: RepairNotes) -> None:
    policy_texts = texts(state)
    for key in dict(state.pairs(keys.POLICY)):
        ino = keys.number_at(key, 5)
        if key == key_of(state, ino):
            policy_texts.setdefault(ino, b"")
        else:
            planned.delete(key)
    for ino, text in policy_texts.items():
        if not (key := key_of(state, ino)):
            planned.delete(keys.xattr(ino, xattrs.POLICY))
            continue
        planned.put(key, codec.MARK)
        if not is_valid(text):
            planned.put(keys.xattr(ino, xattrs.POLICY), rules.EXEMPT.encode())
            notes.lost(f"the policy of directory {ino}, which is exempt now; set it again with `keelfs policy set`")
