"""Stand-ins for the standard CSI sidecars and the snapshot controller, whose images the tests cannot pull.

The harness gives the sidecars' stand-ins the names of the real images. So they run in the chart's containers, with its flags
and roles, and reach the driver only through its socket. They do only what the tests need, but they refuse, wait and exit where
the real programs do. They follow the versions in the chart's values; the snapshot controller follows the snapshotter's version.
"""
