"""Replication of an opaque log: entries are bytes, positions are indexes. Nothing here knows what a file is.

Each row imports only from the rows below:

    cluster/                  the replicator, which runs one node on an event loop
    offline/, peer/, image/   tools for a stopped node's directory; connections between nodes; state images
    consensus/                elections, replication and commitment
    log/, api                 what a node keeps on disk; the protocols that the server uses and implements
    membership, answers       a cluster's members as a value; how a call is answered
    fitness                   which node is fit to lead
    errors
"""

if __name__ != "keelfs.raft":  # imported as a top-level package, from the repository's root
    raise ImportError("import keelfs.raft, not raft: that would load a second copy of its modules")
