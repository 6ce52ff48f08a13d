"""gRPC's "event engine", which hands every read and write through threads of its own."""

import os


def turn_off() -> None:
    """Turn off gRPC's event engine, which saves a quarter of a call's CPU. Call this before
    gRPC is imported. A user's own setting wins. `import keelfs` does not call it: a program may use gRPC itself."""
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")


def ignore_forks() -> None:
    """Switch off gRPC's fork handlers, which can hang. Call this before the first connection, if children never use it."""
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
