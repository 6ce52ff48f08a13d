"""The client: serves the kernel's FUSE requests, with data in an object store and metadata from the metadata service."""

import os

# Disable gRPC's "event engine": a call then costs a quarter less CPU (docs/internals/decisions/0012). This package does not use gRPC, but
# the command line does, and `keelfs server` loads it before metaserver/__init__.py could set this. gRPC reads the variable when
# it is imported; none of our code does that before this line. A user's own setting takes precedence.
os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # keelfs/admin_client.py reports lost connections
