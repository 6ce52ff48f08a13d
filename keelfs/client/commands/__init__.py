"""Lets a mount send requests on behalf of the `keelfs` commands that its users run (docs/internals/user-commands.md)."""
