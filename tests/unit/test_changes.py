"""keelfs.rpc.changes: a stream continues at its exact position after any failure."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import changelog_pb2
from keelfs.rpc import changes
from keelfs.rpc.changes import Changes, Position


class Node:
    """A fake AdminClient.

    `sizes` gives the number of changes in each entry, and `breaks` the number of messages after which each stream breaks.
    """

    def __init__(self, sizes: list[int], breaks: list[int], per_message: int) -> None:
        self.all = [(index, item) for index, size in enumerate(sizes, 1) for item in range(size)]
        self.breaks = iter(breaks)
        self.per_message = per_message
        self.closed = False

    def sync_changelog(self, volume: str) -> None:
        """Do nothing, because the fake has no journals to flush."""

    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
        """Yield messages as the service does: whole records, with the position after the last record."""
        if request.digest:
            assert request.digest == b"%d" % request.after
        messages_left = next(self.breaks, None)
        has_sent = False
        records = [(index, list(items)) for index, items in itertools.groupby(self.all, lambda position: position[0])]
        pending = [record for record in records if record[0] > request.after]
        for start in range(0, len(pending), self.per_message):
            if messages_left == 0:
                # A TLS connection that breaks in mid-stream is reported as DENIED.
                raise ClientError("gone", exit_code=ExitCode.DENIED if has_sent else ExitCode.UNAVAILABLE)
            messages_left = None if messages_left is None else messages_left - 1
            part = pending[start : start + self.per_message]
            changes = [changelog_pb2.Change(index=index, item=item) for _, items in part for index, item in items]
            has_sent = True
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
def test_a_changelog_reader_gets_each_change_exactly_once_across_interruptions(
    sizes: list[int], breaks: list[int], per_message: int, restart: int
) -> None:
    """This holds across broken streams, and across a restart of the reader after any change."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(changes.time, "sleep", lambda seconds: None)
        node = Node(sizes, breaks, per_message)
        positions = []
        with stream(node) as first:
            for change in itertools.islice(first, restart):
                positions.append(tuple(change.position))
                assert first.position == change.position
            saved_position = str(first.position)
        assert node.closed
        positions += [tuple(change.position) for change in stream(node, after=Position.parse(saved_position))]
        assert positions == node.all


def test_a_stream_fails_if_no_node_answers_before_the_timeout() -> None:
    class Unreachable(Node):
        def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
            raise ClientError("gone", exit_code=ExitCode.UNAVAILABLE)

    with pytest.raises(ClientError, match="gone"):
        next(stream(Unreachable([], [], 1), patience_s=-1))


def test_a_permanent_error_is_not_retried() -> None:
    class Trimmed(Node):
        def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]:
            raise ClientError("begins with 7", exit_code=ExitCode.FAILURE)

    with pytest.raises(ClientError, match="begins with 7"):
        next(stream(Trimmed([], [], 1)))


@pytest.mark.parametrize("text", ["", "x", "1.", ".1", "1.2.3", "-1", "1" * 30])
def test_invalid_positions_are_rejected(text: str) -> None:
    with pytest.raises(ClientError, match="not a position"):
        Position.parse(text)


def test_positions_round_trip_through_text_and_are_ordered() -> None:
    assert [str(Position.parse(text)) for text in ("4711", "4711.3")] == ["4711", "4711.3"]
    assert Position.parse("4711.3") < Position.parse("4711") < Position.parse("4712.0")
