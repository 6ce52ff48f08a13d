"""Maps with a limit."""

from __future__ import annotations

from keelfs.base.bounded import BoundedMap, Recent


def test_the_entry_that_was_put_longest_ago_goes_first() -> None:
    kept: BoundedMap[str, int] = BoundedMap(2)
    kept.put("a", 1)
    kept.put("b", 2)
    kept.put("a", 3)
    assert kept["b"] == 2  # reading does not renew it
    kept.put("c", 4)
    assert list(kept.items()) == [("a", 3), ("c", 4)]


def test_recent_keeps_what_is_used() -> None:
    recent: Recent[int, str] = Recent(100)
    for n in range(10_000):
        recent.put(n, "x")
        assert recent.get(0) or n == 0 or recent.get(0) is not None
    assert recent.get(0) == "x"
    assert recent.get(5) is None
    assert 50 <= len(recent) <= 100
    recent.drop(0)
    assert recent.get(0) is None
