"""KeelFS: the Python API, and the root of all packages. docs/ARCHITECTURE.md shows their layers."""

import atexit
import importlib
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from keelfs.api.async_volume import AsyncVolume
    from keelfs.api.volume import Volume

__all__ = ["AsyncVolume", "Volume", "__version__"]
__version__ = "0.6.0"

_LAZY = {"AsyncVolume": "keelfs.api.async_volume", "Volume": "keelfs.api.volume"}

# Silence gRPC's C++ core, which writes errors to stderr (a port in use, a refused connection) that our own messages already
# report. The variable must be set this early, because gRPC reads it only once, when it is loaded.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")


@atexit.register
def _finish() -> None:
    """End the API's sessions at exit.

    This handler is registered early, so it runs after the program's own exit handlers, which may still write files.
    """
    if (runner := sys.modules.get("keelfs.api.runner")) is not None:
        runner.finish()


if not TYPE_CHECKING:  # hide `__getattr__` from mypy, which would otherwise accept any attribute of this module

    def __getattr__(name: str) -> object:
        """Import the API at its first use: every command imports this package, and few need the client."""
        if name not in _LAZY:
            raise AttributeError(f"module 'keelfs' has no attribute {name!r}")
        return getattr(importlib.import_module(_LAZY[name]), name)
