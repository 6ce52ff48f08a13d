"""The FUSE kernel protocol on /dev/fuse: a codec without I/O, the mount, and the loop that serves a mount.

loop.py reads a request, routes.py maps it to a call of Operations, and replies.py encodes the answer.
"""
