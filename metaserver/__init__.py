"""The metadata server: stores and replicates the state machine (keelfs/core), and serves it to clients.

Its folders are layers, and server.py connects them. docs/ARCHITECTURE.md lists them, and pyproject.toml has the contract.
"""

import os

# gRPC reads this when it is first imported, which no module of this package does before this line. Its "event engine" hands
# every read and write through threads of its own: measured, a request that is alone on its stream takes a third longer and
# costs half as much CPU again (bench/engine.py --in-flight 1). A user's own setting wins.
os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
