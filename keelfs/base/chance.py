"""The random numbers for jitter and sampling. They are no secrets.

The generator of the module `random` belongs to the program that uses the Python API. A training job seeds it: our draws would
change the job's sequence, and all its processes would retry at the same moments.
"""

from __future__ import annotations

import os
import random
from typing import Final

CHANCE: Final = random.Random()
os.register_at_fork(after_in_child=CHANCE.seed)
