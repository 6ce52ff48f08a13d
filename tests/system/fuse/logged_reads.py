"""A mount that logs each READ, and each request for the attributes of an open file; see `Process.patch`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from keelfs.client.files.file_io import FileIo
from keelfs.client.files.file_table import FileTable
from keelfs.client.session import cache_lease

READ, REFRESH = "the kernel reads", "asking about an open file"
#: With this in its name, a mount's lease outlasts a restart of the server on a busy machine.
PATIENT = "patient"


def _logged(method: Callable[..., Any], message: str) -> Callable[..., Any]:
    def log_and_call(*arguments: Any) -> Any:
        print(message, file=sys.stderr, flush=True)
        return method(*arguments)

    return log_and_call


def patch() -> None:
    FileIo.read, FileTable.refresh = _logged(FileIo.read, READ), _logged(FileTable.refresh, REFRESH)
    if PATIENT in os.readlink("/proc/self/fd/2"):
        cache_lease.TRUSTED_S = 3600.0
