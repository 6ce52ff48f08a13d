"""Which files a policy selects."""

from __future__ import annotations

import stat

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.core import entry as e
from keelfs.core import invariants, keys
from keelfs.core.errors import FsError
from keelfs.core.inode import xattrs
from keelfs.core.lifecycle import clock, rules
from keelfs.core.lifecycle.uses import DAY_NS
from tests.kit.core.aging_world import AgingWorld
from tests.kit.core.core_world import DictTxn

PURGE = "remove unused=30d"
LAST_TWO = "remove name=c-* keep=2 unmodified=0s"


@pytest.fixture
def world() -> AgingWorld:
    return AgingWorld()


def test_old_files_are_due_but_not_directories_or_files_under_a_nearer_policy(world: AgingWorld) -> None:
    world.make("a/", "a/old", "empty/", "own/", "own/old")
    world.txn.put(keys.xattr(world.resolve("own"), xattrs.POLICY), b"exempt")
    world.wait(2)
    world.make("a/new")
    world.wait(29)
    assert world.due(PURGE) == {"a/old": PURGE}


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("name=*.tmp", "a.tmp"),
        ("name=x name=?", "b"),
        ("larger=1K", "b"),
        ("smaller=1025", "a.tmp"),
        ("user=0", "a.tmp"),
        ("group=7", "b"),
    ],
)
def test_a_policy_rule_applies_only_to_files_that_meet_its_conditions(world: AgingWorld, condition: str, expected: str) -> None:
    world.make("a.tmp", size=1024)
    world.make("b", uid=7, size=1025)
    world.wait(31)
    assert list(world.due(f"{PURGE} {condition}")) == [expected]


@pytest.mark.parametrize(("pattern", "expected"), [("[^k]*", "^ ] ["), ("[!]k]*", "^ ["), ("[[^]", "^ ["), ("[a-z]ä?", "käö")])
def test_brackets_in_name_patterns_match_as_in_the_shell(world: AgingWorld, pattern: str, expected: str) -> None:
    world.make("käö", "^", "]", "[")
    world.wait(31)
    assert list(world.due(f"{PURGE} name={pattern}")) == expected.split()


@pytest.mark.parametrize("kind", [stat.S_IFSOCK, stat.S_IFIFO, stat.S_IFCHR, stat.S_IFBLK])
def test_special_files_expire_only_as_part_of_a_superseded_directory(world: AgingWorld, kind: int) -> None:
    world.make("c-1/", "c-2", "c-3")
    world.inode_of(e.MkNod(*world.place("c-1/special"), kind | 0o600, 0, 0, e.ROOT))
    world.wait(31)
    assert not world.due(PURGE, "c-1")
    world.make("c-4", "c-5")
    assert "c-1" in world.due(LAST_TWO)


def test_moving_a_tree_under_a_policy_restarts_its_age(world: AgingWorld) -> None:
    world.make("scratch/", "tree/", "tree/deep/", "tree/deep/f")
    world.wait(100)
    world.rename("tree", "scratch/tree")
    world.wait(29)
    assert not world.due(PURGE, "scratch")
    assert not world.due(PURGE, "scratch/tree/deep")
    world.wait(2)
    assert list(world.due(PURGE, "scratch")) == ["tree/deep/f"]


def test_a_remove_rule_takes_precedence_and_then_the_last_matching_move_rule(world: AgingWorld) -> None:
    for name in "abc":
        world.make(name)
        world.wait(11)
    warm, cold = "move=WARM unused=10d", "move=COLD unused=20d"
    assert world.due(f"{warm}; {PURGE}; {cold}") == {"a": PURGE, "b": cold, "c": warm}


def test_the_newest_checkpoints_outlast_a_purge_with_all_their_shards(world: AgingWorld) -> None:
    world.make("run/", "run/log")
    for step in "123":
        world.make(f"run/c-{step}/", *[f"run/c-{step}/c-{shard}" for shard in "abc"])
    oldest = ["run/c-1"]
    assert list(world.due(LAST_TWO)) == list(world.due(LAST_TWO, below=(b"run", b"c-1"))) == oldest
    assert not world.due(LAST_TWO, below=(b"run", b"c-2"))
    assert not world.due(f"{LAST_TWO} unused=1d")
    world.wait(31)
    assert list(world.due(f"{PURGE}; {LAST_TWO}")) == ["run/log", *oldest]


def test_a_keep_rule_does_not_count_empty_checkpoints_or_those_of_other_users(world: AgingWorld) -> None:
    world.make("c-1", "c-2")
    world.make("c-3", "c-4", uid=7)
    world.make("c-5/", "c-6/", "c-6/f", "c-7", size=0)
    assert not world.due(LAST_TWO)


def test_a_hard_link_to_a_checkpoint_does_not_count_as_another_checkpoint(world: AgingWorld) -> None:
    world.make("c-1", "c-2", "c-3")
    world.inode_of(e.Link(world.resolve("c-3"), *world.place("c-latest"), e.ROOT))
    assert list(world.due(LAST_TWO)) == ["c-1"]


def test_files_that_do_not_match_a_rule_do_not_count_toward_keep(world: AgingWorld) -> None:
    world.make("c-1", "c-2", "c-3", size=2048)
    world.make("c-3.json", "c-3.log")
    assert list(world.due(f"{LAST_TWO} larger=1K")) == ["c-1"]


def test_old_checkpoints_that_are_restored_do_not_displace_the_newest(world: AgingWorld) -> None:
    world.make("trash/", "trash/c-1/", "trash/c-1f", "trash/c-2/", "trash/c-2f", "c-3/", "c-3/f", "c-4/", "c-4/f")
    for name in ("c-1", "c-2"):
        world.rename(f"trash/{name}f", f"trash/{name}/f")
        world.rename(f"trash/{name}", name)
    assert not world.due(LAST_TWO)


def test_a_checkpoint_that_is_renamed_into_place_is_the_newest(world: AgingWorld) -> None:
    world.make("away/", "away/c-1", "c-2", "tmp")
    world.rename("away/c-1", "c-1")
    world.rename("tmp", "c-3")
    assert list(world.due("remove name=c-* keep=1 unmodified=0s")) == ["c-2", "c-1"]


def test_a_policy_keeps_the_latest_checkpoint_even_if_the_clock_was_behind(world: AgingWorld) -> None:
    world.make("c-1", "c-2", "c-3")
    world.ahead_ns = -DAY_NS
    world.make("c-0")
    world.wait(2)
    assert list(world.due(LAST_TWO)) == ["c-1"]


def test_the_last_checkpoint_stays_if_checkpoints_were_moved_out_of_order(world: AgingWorld) -> None:
    world.make("to/", "c-1", "c-2", "c-3", "c-4")
    for step in "4123":
        world.rename(f"c-{step}", f"to/c-{step}")
    assert list(world.due(LAST_TWO)) == ["to/c-1"]


@pytest.mark.parametrize("days", [-365, 365])
@pytest.mark.parametrize("is_corrected", [False, True])
def test_a_wrong_clock_does_not_expire_files_early(world: AgingWorld, days: int, is_corrected: bool) -> None:
    world.make("before")
    world.ahead_ns = days * DAY_NS
    assert not world.due(PURGE)
    world.make("during")
    world.ahead_ns *= not is_corrected
    world.make("after")
    world.wait(29)
    assert not world.due(PURGE)
    world.wait(2)
    assert "after" in world.due(PURGE)
    assert not invariants.check(world.txn)


@pytest.mark.full
@given(st.lists(st.tuples(st.integers(0, 9), st.integers(-99, 99)), min_size=clock.STEPS_MAX + 9, max_size=60))
def test_no_recent_timestamp_is_below_the_cutoff_after_many_clock_steps(steps: list[tuple[int, int]]) -> None:
    txn, now, stamps = DictTxn(), 1000, []
    txn.put(keys.ledger(1), b"")
    for elapsed, ahead in steps:
        now += elapsed
        stamps.append((now, now + ahead))
        clock.note(txn, 1, now * DAY_NS, (now + ahead) * DAY_NS)
    for age in range(0, 300, 10):
        lowest = min(stamp for at, stamp in stamps if at >= now - age and (at > now - age or stamp == stamps[-1][1]))
        assert clock.cutoffs(txn, 1, now * DAY_NS, 9999 * DAY_NS).before(age * DAY_NS) <= lowest * DAY_NS


def test_a_damaged_record_of_the_clock_delays_expiry_by_one_period(world: AgingWorld) -> None:
    world.make("f")
    world.wait(31)
    world.txn.put(keys.clock_steps(world.volume), b"damaged")
    world.make("d/")
    assert not world.due(PURGE)
    world.wait(31)
    assert list(world.due(PURGE)) == ["f"]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "remove",
        "remove name=*",
        "remove unused=30",
        "remove unused=6m",
        "remove unused=30d larger=100",
        "remove keep=0",
        "remove keep=1 keep=2",
        "purge keep=1",
        "remove keep=1 name=a/b",
        "remove keep=1 nmae=a",
        "remove keep=1 name=[![:digit:]]*",
        "remove keep=1 name=a\\*",
        "remove keep=1 name=[0-\ufffc]",
        "remove keep=1 name=[[[",
        "remove keep=1 name=[!]",
        "remove keep=600; move=A keep=600",
        "move= keep=1",
        "move=COLD unused=20d; move=WARM unused=10d",
        "write=A keep=1",
        "write=A; write=A",
        "exempt; remove keep=1",
    ],
)
def test_an_invalid_or_ambiguous_policy_is_refused(text: str) -> None:
    with pytest.raises(FsError):
        rules.parse(text)


@pytest.mark.parametrize("text", ["exempt", f"{PURGE}; {LAST_TWO}; move=COLD unmodified=12h larger=1M; write=WARM"])
def test_a_policy_keeps_its_text(text: str) -> None:
    assert rules.parse(f" {text};").text == text


def test_a_policy_is_valid_whichever_unicode_version_python_has() -> None:
    for character in "\U0001fae8\U00050000":  # known since Python 3.12, and not assigned yet
        assert character in rules.parse(f"remove unused=30d name={character}").text
    for character in "\x1b\u202e\udcff":
        with pytest.raises(FsError, match="printable"):
            rules.parse(f"remove unused=30d name={character}")
