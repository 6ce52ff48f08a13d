"""The FUSE front end: puts the client library (keelfs/client) behind the kernel.

Each row imports only from the rows below it:

    mount.py                               assembles a mount, and serves it
    passthrough/                           local copies of a snapshot's files, which the kernel reads by itself
    takeover/, pyfuse3_driver.py           takeover of a live mount; the alternative libfuse driver
    kernel/, storing_status.py             the default driver, on /dev/fuse; progress for `keelfs umount`
    signals.py                             a mount's signal handling
    job.py                                 the processes of the batch job that has started a mount
"""

if __name__ != "keelfs.fuseclient":  # this can happen when Python runs in the repository's root
    raise ImportError("import keelfs.fuseclient, not fuseclient: that would load a second copy of its modules")
