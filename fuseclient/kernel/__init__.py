"""The FUSE kernel protocol on /dev/fuse: a codec without I/O, the mount, and the loop that serves a mount.

loop.py reads a request, routes.py names the operation that it calls, and replies.py encodes the answer.
"""
