"""`python -m keelfs` is the `keelfs` command."""

from keelfs.cli.main import main

main()
