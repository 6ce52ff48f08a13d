"""The commands: they parse arguments, call keelfs/admin or AdminClient, and print the answer.

../command_table.py maps each command to its file.
"""
