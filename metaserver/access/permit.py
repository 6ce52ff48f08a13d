"""A permit is a grant as it applies to one stream. session/permits.py makes permits, and reviews them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property

from keelfs.core.access.grant import Grant
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.subtree import Subtree


@dataclass(frozen=True)
class Permit:
    """A grant as it applies to a mount of `volume` and `path`. `grant` includes the limits of the token or mirror."""

    caller: RemoteCaller
    volume: str
    path: bytes
    grant: Grant
    subtree: Subtree

    @cached_property
    def expires_s(self) -> float:
        """The time at which the credential or the grant expires, in seconds since the epoch."""
        return min(self.caller.expires_s or math.inf, self.grant.expires_s or math.inf)
