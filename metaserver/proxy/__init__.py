"""Lets every node serve mounts (docs/internals/proxies.md). A node that does so for the leader is a *proxy*.

at the proxy     proxied_sessions.py   accepts mounts, and keeps a link to whichever node leads
                 proxied_session.py    one mount: what is answered here, and what goes to the leader
                 shared_leases.py      whether a read may be answered from the state here
                 uplink.py             one link
at the leader    downlink.py           one link, its channels, and the watches of its mounts
at both          link.py               the connection
"""
