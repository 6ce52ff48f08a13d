"""The `keelfs` command. A new command needs:

1. a function in commands/, whose docstring is its help (metavars.py names the values of its options);
2. a row of SECTIONS in command_table.py, and a line in examples.py;
3. a run of `python -m tests.command_reference`, which writes docs/reference/commands.md and completions.jsonl;
4. with `--json`, a section in docs/reference/json.md.
"""

from keelfs.base import grpc_engine

grpc_engine.turn_off()  # The server does this too, but commands import gRPC before they import the server.
