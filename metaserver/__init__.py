"""The metadata server: stores and replicates the state machine (keelfs/core), and serves it to clients.

Its folders are layers, and server.py connects them. pyproject.toml has their order.
"""

from keelfs.base import grpc_engine

if __name__ != "keelfs.metaserver":  # imported as a top-level package, from the repository's root
    raise ImportError("import keelfs.metaserver, not metaserver: that would load a second copy of its modules")

grpc_engine.turn_off()  # The `keelfs` command does this too, but a server can also be started without that command.
