"""How a mount acts for the commands of its users (docs/internals/user-commands.md)."""
