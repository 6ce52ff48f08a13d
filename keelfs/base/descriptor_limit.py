"""The limit on the file descriptors of a process that serves many connections."""

import resource
from typing import Final

WANTED: Final = 1 << 16


def raise_limit(connections: int = 0) -> int:
    """Raise the process's limit to WANTED, or to twice the connections, as far as allowed. Returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    desired_limit = max(WANTED, 2 * connections)
    new_limit = desired_limit if hard == unlimited else min(desired_limit, hard)
    if soft != unlimited and soft < new_limit:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, hard))
        return new_limit
    return desired_limit if soft == unlimited else soft
