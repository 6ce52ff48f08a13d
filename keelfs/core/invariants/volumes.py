"""Checks volumes and their usage: I14, I20 and I44."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from keelfs.core import codec, keys, quarantine
from keelfs.core.invariants.inode_table import DIRECTORY, NOWHERE, InodeTable
from keelfs.core.invariants.state import InodeRange, State, Violation
from keelfs.core.model import Usage


def check(state: State) -> Iterator[Violation]:
    yield from _ledgers(state)
    yield from _roots(state)
    for key, value in state.pairs(keys.QUARANTINE):
        number, record = keys.short_at(key, 1), quarantine.decode(value)
        name = state.volumes[number].name if number in state.volumes else str(number)
        yield Violation(44, f"volume {name!r} is read-only since entry {record.index}: {record.reason} failed", volume=number)


def _ledgers(state: State) -> Iterator[Violation]:
    inode_counts = volume_inodes(state)
    byte_counts = volume_bytes(state)
    ledgers = {keys.short_at(key, 1): codec.decode_ledger(value) for key, value in state.pairs(keys.LEDGER)}
    for number in sorted(ledgers.keys() | inode_counts.keys() | state.volumes.keys()):
        ledger = ledgers.get(number)
        recount = Usage(byte_counts[number], inode_counts[number])
        if ledger is None or ledger.usage != recount or number not in state.volumes:
            yield Violation(14, f"volume {number} holds {ledger} by its ledger, {recount} by a recount", volume=number)


def volume_inodes(state: State) -> Counter[int]:
    """Count the inodes of each volume. A hard-linked file counts once per name."""
    return _by_volume(state, _names)


def volume_bytes(state: State) -> Counter[int]:
    """Sum the charged bytes of the inodes of each volume."""
    return _by_volume(state, lambda table, rows: table.charged[rows])


def _names(table: InodeTable, rows: slice) -> list[int]:
    pairs = zip(table.mode[rows], table.nlink[rows], strict=True)
    return [nlink if nlink > 1 and mode >> 12 != DIRECTORY else 1 for mode, nlink in pairs]


def _by_volume(state: State, values: Callable[[InodeTable, slice], Iterable[int]]) -> Counter[int]:
    def sums(part: InodeRange) -> Iterator[dict[int, int]]:
        totals: dict[int, int] = {}
        for volume, value in zip(state.inodes.volume[part.rows], values(state.inodes, part.rows), strict=True):
            totals[volume] = totals.get(volume, 0) + value
        yield totals

    return sum(map(Counter, state.workspace.map("counting volumes", sums, state.parts)), Counter())


def _roots(state: State) -> Iterator[Violation]:
    by_name = {key[1:]: codec.decode_count(value) for key, value in state.pairs(keys.VOLUME_NAME)}
    for number, volume in state.volumes.items():
        if by_name.pop(volume.name.encode(), None) != number:
            yield Violation(20, f"volume {number} is not found by its name {volume.name!r}", volume=number)
        row = state.inodes.find(volume.root)
        table = state.inodes
        if not table.is_living_directory(row) or table.volume[row] != number or table.parent[row]:
            problem = "missing" if row == NOWHERE else "not a valid root"
            yield Violation(20, f"volume {number} has inode {volume.root} as root, which is {problem}", volume=number)
    loads = {keys.short_at(key, 1) for key, _ in state.pairs(keys.LOAD)}
    for number in loads ^ {volume.id for volume in state.volumes.values() if volume.loading}:
        yield Violation(20, f"the loading state of volume {number} disagrees with its progress record", volume=number)
    for name, number in by_name.items():
        yield Violation(20, f"the name {name!r} resolves to volume {number}, which does not have that name", volume=number)
