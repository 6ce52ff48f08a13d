"""Damages the state of a stopped node, and checks it."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.run import FsckOptions, run
from keelfs.admin.fsck.source import StoppedNode
from keelfs.core.errors import CorruptState
from tests.kit.servers.corruptions import Corruption
from tests.kit.servers.fsck_scene import Editor, Gone, Scene


@contextlib.contextmanager
def silent(_: str) -> Iterator[Callable[[int, int], None]]:
    yield lambda count, size: None


def fsck(node: StoppedNode, **options: bool) -> Findings:
    return run(node, FsckOptions(**options), silent, lambda text: None)  # type: ignore[arg-type]


def edit(scene: Scene, *corruptions: Corruption) -> None:
    with contextlib.closing(Editor(scene)) as editor:
        for corruption in corruptions:
            # An earlier corruption may have removed or damaged the record that this one edits.
            with contextlib.suppress(*((Gone, CorruptState) if len(corruptions) > 1 else ())):
                corruption.edit(editor)
