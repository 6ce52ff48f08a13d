"""Process-wide settings of gRPC's C++ core: its event engine and its fork handlers."""

import os


def turn_off() -> None:
    """Turn off gRPC's event engine, which passes all I/O through its own threads. This saves a quarter of a call's CPU time.

    Call this before gRPC is imported. A user's own setting takes precedence. `import keelfs` does not call it, because the
    program may use gRPC itself.
    """
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")


def ignore_forks() -> None:
    """Switch off gRPC's fork handlers, which can hang. Call this before the first connection, if children never use gRPC."""
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
