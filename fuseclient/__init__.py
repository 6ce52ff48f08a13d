"""The FUSE front end: puts the client library (keelfs/client) behind the kernel."""
