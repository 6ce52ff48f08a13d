"""A stream without a server, for tests of the tables that keep streams."""

import pytest

from keelfs.metaserver.limits.throttle import Throttle
from keelfs.metaserver.session.streams import Stream, StreamBudget
from keelfs.metaserver.session.turns import SHARED, Share


def bare_stream(volume: int = 0, session: int = 0) -> Stream:
    budget = StreamBudget(Share(float, SHARED))
    return Stream(volume, session, budget, Throttle(), in_flight_max=1, on_error=lambda _, error: pytest.fail(repr(error)))
