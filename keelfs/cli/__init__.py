"""The `keelfs` command. A new command needs:

1. a function in commands/, whose docstring is its help;
2. a row of SECTIONS in command_table.py;
3. a run of `python -m tests.command_reference`, which writes docs/reference/commands.md;
4. with `--json`, a section in docs/reference/json.md.
"""

import os

# Disable gRPC's "event engine": a call then costs a quarter less CPU (docs/internals/decisions/0012). gRPC reads the
# variable when it is imported, and commands import it before metaserver/__init__.py can set this. A user's own setting wins.
os.environ.setdefault("GRPC_EXPERIMENTS", "-event_engine_client,-event_engine_listener")
