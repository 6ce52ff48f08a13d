"""One leadership: when it begins and ends (leadership.py), and how its components are connected (elected_state.py).

Only wiring belongs here. The logic is in the other packages of `metaserver`.
"""
