"""Chooses which of the tests' mounts are like a pod's. tests/real_users.py sets the choice for each test."""

from __future__ import annotations

import enum
import os
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Final

from jepsen.pods import OFFERS

#: The share of the mounts that are like a pod's, from 0 to 1.
SHARE: Final = float(os.environ.get("KEELFS_TEST_PODS", "0.5"))


class Trait(enum.Flag):
    NONE = 0
    UNSEEN = enum.auto()  # the mount is in another PID namespace than its programs
    TOKEN = enum.auto()  # it has only a token for its directory
    OLD_INIT = enum.auto()  # the kernel offers only the features of an older one
    COLLEAGUE = enum.auto()  # the test runs as a plain user, by a supplementary group and below a default ACL
    ALL = UNSEEN | TOKEN | OLD_INIT | COLLEAGUE


@dataclass
class Choice:
    """The traits that mounts get from now on. `counts` has the number of mounts or tests for each trait."""

    seed: str = ""
    allowed: Trait = Trait.NONE
    counts: Counter[str] = field(default_factory=Counter)

    def traits_of(self, mount: str) -> Trait:
        return self.allowed if Random(f"{self.seed} {mount}").random() < SHARE else Trait.NONE

    def offer_for(self, mount: str) -> str:
        return Random(f"{mount} {self.seed}").choice([*OFFERS])


CHOICE: Final = Choice()
