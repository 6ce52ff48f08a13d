"""The limit on the file descriptors of a process that serves many connections."""

import resource
from typing import Final

WANTED: Final = 1 << 16


def raised(connections: int = 0) -> int:
    """Raise the process's limit to WANTED, or to twice the connections, as far as allowed. Returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    unlimited = resource.RLIM_INFINITY
    most = max(WANTED, 2 * connections)
    wanted = most if hard == unlimited else min(most, hard)
    if soft != unlimited and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        return wanted
    return most if soft == unlimited else soft
