"""A private random generator for jitter and sampling. It is not cryptographically secure.

The global generator of `random` belongs to the program that uses the Python API. If a training job seeds it, our draws would
change the job's sequence, and all its processes would retry in lockstep.
"""

from __future__ import annotations

import os
import random
from typing import Final

CHANCE: Final = random.Random()
os.register_at_fork(after_in_child=CHANCE.seed)
