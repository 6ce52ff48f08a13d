"""Data processes: children of a mount that fetch and verify whole blocks for it, each under its own interpreter lock.

tier.py is the mount's side, child.py the program of a data process, and protocol.py what they say to each other.
"""
