"""Checks the invariants cheaply, for tests that do so after every step."""

from __future__ import annotations

import functools
from bisect import bisect_left
from collections.abc import Iterator

from keelfs.core import invariants
from tests.kit.core.core_world import DictTxn


class _Frozen:
    """A read-only state with cheap scans. A check makes hundreds of them, and most find nothing."""

    def __init__(self, keys: tuple[bytes, ...], values: tuple[bytes, ...]) -> None:
        self._keys = keys
        self._pairs = list(zip(keys, values, strict=True))
        self._kinds = {key[0] for key in keys}
        self.get = dict(self._pairs).get

    def scan(self, prefix: bytes, /, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if prefix[0] not in self._kinds:
            return iter(())
        first, beyond = max(prefix, after + b"\0"), prefix + b"\xff" * 512  # no key is that long
        return iter(self._pairs[bisect_left(self._keys, first) : bisect_left(self._keys, beyond)])


@functools.lru_cache(maxsize=512)
def _violations(keys: tuple[bytes, ...], values: tuple[bytes, ...]) -> list[invariants.Violation]:
    return invariants.check(_Frozen(keys, values))


def require_sound(txn: DictTxn) -> None:
    """Fail unless every invariant holds.

    A state that equals a recent one byte for byte gets the same verdict without another check. That is common, because many
    steps change nothing, and Hypothesis begins many examples like earlier ones.
    """
    data = txn.data
    violations = _violations(tuple(data), tuple([data[key] for key in data]))
    assert not violations, violations
