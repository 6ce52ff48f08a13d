"""gRPC's "event engine", which hands every read and write through threads of its own."""

import os


def turn_off() -> None:
    """A call then costs a quarter less CPU (docs/internals/decisions/0012). Call this before gRPC is imported. A user's own
    setting wins. `import keelfs` does not call it, because a program may use gRPC for its own purposes."""
    os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
