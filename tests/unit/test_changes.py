"""keelfs.changes: a stream continues at its exact position after any failure."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs import changes
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.changes import Changes, Position
from keelfs.protos import changelog_pb2


class Node:
    """In the place of AdminClient: entries of several changes each, and streams that break after so many messages."""

    def __init__(self, sizes: list[int], breaks: list[int], per_message: int) -> None:
        self.all = [(index, item) for index, size in enumerate(sizes, 1) for item in range(size)]
        self.breaks = iter(breaks)
        self.per_message = per_message
        self.closed = False

    def sync_changelog(self, volume: str) -> None:
        """Nothing is in a journal."""

    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        """As the service: whole records, and the position behind the last one with each message."""
        if request.digest:
            assert request.digest == b"%d" % request.after
        left = next(self.breaks, None)
        told = False
        records = [(index, list(items)) for index, items in itertools.groupby(self.all, lambda one: one[0])]
        wanted = [one for one in records if one[0] > request.after]
        for start in range(0, len(wanted), self.per_message):
            if left == 0:
                # What a TLS connection that breaks looks like.
                raise ClientError("gone", exit_code=ExitCode.DENIED if told else ExitCode.UNAVAILABLE)
            left = None if left is None else left - 1
            part = wanted[start : start + self.per_message]
            changes = [changelog_pb2.Change(index=index, item=item) for _, items in part for index, item in items]
            told = True
            yield changelog_pb2.Changes(changes=changes, index=part[-1][0], digest=b"%d" % part[-1][0])

    def close(self) -> None:
        self.closed = True


def stream(node: Any, **options: Any) -> Changes:
    return Changes(node, **({"after": Position(0), "once": True} | options))


@pytest.mark.full
@given(
    sizes=st.lists(st.integers(1, 4), max_size=12),
    breaks=st.lists(st.integers(0, 3), max_size=5),
    per_message=st.integers(1, 3),
    restart=st.integers(0, 20),
)
def test_nothing_is_missed_or_doubled(sizes: list[int], breaks: list[int], per_message: int, restart: int) -> None:
    """Through broken streams, and through a restart of the program behind any change."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(changes.time, "sleep", lambda seconds: None)
        node = Node(sizes, breaks, per_message)
        got = []
        with stream(node) as first:
            for change in itertools.islice(first, restart):
                got.append(tuple(change.position))
                assert first.position == change.position
            kept = str(first.position)
        assert node.closed
        got += [tuple(change.position) for change in stream(node, after=Position.parse(kept))]
        assert got == node.all


def test_nobody_answers_for_too_long() -> None:
    class Nobody(Node):
        def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
            raise ClientError("gone", exit_code=ExitCode.UNAVAILABLE)

    with pytest.raises(ClientError, match="gone"):
        next(stream(Nobody([], [], 1), patience_s=-1))


def test_what_is_wrong_is_not_tried_again() -> None:
    class Trimmed(Node):
        def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
            raise ClientError("begins with 7", exit_code=ExitCode.FAILURE)

    with pytest.raises(ClientError, match="begins with 7"):
        next(stream(Trimmed([], [], 1)))


@pytest.mark.parametrize("text", ["", "x", "1.", ".1", "1.2.3", "-1", "1" * 30])
def test_positions_that_are_none(text: str) -> None:
    with pytest.raises(ClientError, match="not a position"):
        Position.parse(text)


def test_positions_are_written_as_they_are_read() -> None:
    assert [str(Position.parse(text)) for text in ("4711", "4711.3")] == ["4711", "4711.3"]
    assert Position.parse("4711.3") < Position.parse("4711") < Position.parse("4712.0")
