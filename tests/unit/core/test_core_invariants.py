"""Each invariant has damage for test_core_repair.py to detect, and the documents list the same invariants as the code."""

from __future__ import annotations

import re
from pathlib import Path

from keelfs.core import invariants, keys
from tests.unit.core.invariant_damage import DAMAGE, world

DOCS = Path(__file__).parents[3] / "docs"


def test_a_sound_state_violates_no_invariant() -> None:
    assert invariants.check(world().txn) == []


def test_every_invariant_has_a_damage_case() -> None:
    assert DAMAGE.keys() == invariants.RULES.keys()


def test_the_documented_invariants_match_the_code() -> None:
    text = (DOCS / "internals/invariants.md").read_text()
    documented = dict(re.findall(r"^\| I(\d+) \| (.+?) \|", text, re.MULTILINE))
    words = {str(number): rule for number, rule in invariants.RULES.items()}
    assert documented == words


def test_the_documented_keyspace_matches_the_code() -> None:
    text = (DOCS / "internals/keyspace.md").read_text()
    documented = re.findall(r"^\| `(.)` \| (.+?) \| (.+?) \| (.+?) \|$", text, re.MULTILINE)
    assert documented == [(kind.prefix.decode(), kind.name, kind.key, kind.value) for kind in keys.TABLE]
