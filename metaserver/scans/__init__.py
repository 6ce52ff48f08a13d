"""The child process that reads a tree for `keelfs find` and `keelfs usage`. admin/scan_admin.py starts it.

It reads the node's last checkpoint, so neither its CPU time nor its page faults delay the server's event loop.
"""
