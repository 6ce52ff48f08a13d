"""A patch for servers and the dashboard: searches reach their limits in a small volume."""

from __future__ import annotations

import math

from jepsen import defects
from keelfs.dashboard import change_search
from keelfs.metaserver.admin.trash import listing


def patch() -> None:
    defects.patch(listing, READ_MAX=1000)
    defects.patch(change_search, SEARCH_S=0, _WINDOW_S=math.inf)
