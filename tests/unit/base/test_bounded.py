"""Maps with a size limit."""

from __future__ import annotations

from keelfs.base.bounded import BoundedMap, Recent


def test_bounded_map_evicts_the_least_recently_written_entry() -> None:
    cache: BoundedMap[str, int] = BoundedMap(2)
    cache.put("a", 1)
    cache.put("b", 2)
    cache.put("a", 3)
    assert cache["b"] == 2  # reading does not renew it
    cache.put("c", 4)
    assert list(cache.items()) == [("a", 3), ("c", 4)]


def test_the_recent_cache_keeps_entries_in_use_and_stays_bounded() -> None:
    recent: Recent[int, str] = Recent(100)
    for n in range(10_000):
        recent.put(n, "x")
        assert recent.get(0) == "x"
        assert len(recent) <= 100
    assert recent.get(5) is None
    assert 50 <= len(recent) <= 100
    recent.drop(0)
    assert recent.get(0) is None
