"""The `keelfs` command."""

import os

# Disable gRPC's "event engine": a call then costs a quarter less CPU (docs/internals/decisions/0012). gRPC reads the
# variable when it is imported, and commands import it before metaserver/__init__.py can set this. A user's own setting wins.
os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
