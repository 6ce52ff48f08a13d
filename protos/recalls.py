"""Encodes and decodes recalls and their replies.

Both ends identify a recall by one number, its *target*: a directory's inode, REPORT or EVERYTHING.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from keelfs.protos.meta_pb2 import ClientFrame, Recall

#: No directory has these inode numbers.
REPORT: Final = 0
EVERYTHING: Final = 1


def encode(target: int) -> Recall:
    if target > EVERYTHING:
        return Recall(ino=target)
    return Recall(scope=Recall.EVERYTHING if target == EVERYTHING else Recall.REPORT)


def target_of(recall: Recall) -> int:
    """Return the target of a recall. An unknown scope counts as EVERYTHING, which is always safe."""
    if recall.scope == Recall.DIRECTORY:
        return recall.ino
    return REPORT if recall.scope == Recall.REPORT else EVERYTHING


def reply(targets: Sequence[int]) -> ClientFrame:
    directories = [target for target in targets if target > EVERYTHING]
    return ClientFrame(returned=directories, returned_all=EVERYTHING in targets, reported=REPORT in targets)


def has_reply(frame: ClientFrame) -> bool:
    return bool(frame.returned) or frame.returned_all or frame.reported


def replied(frame: ClientFrame) -> list[int]:
    """The targets that a frame replies to."""
    return [ino for ino in frame.returned if ino > EVERYTHING] + [EVERYTHING] * frame.returned_all + [REPORT] * frame.reported
