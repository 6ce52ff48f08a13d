"""The public gRPC service `Meta`, whose contract is protos/meta_service.proto.

It is a client inside the leader: it turns each call into the requests that a mount would send, and sends them on a session. So
grants, permissions, quotas, leases and the changelog apply without any code here (decision 0101).

    service.py    the calls, and the choice of the grant under which each one runs
    batches.py    runs the requests of a batch, and bounds its response
    pace.py       limits the time that one identity's calls take in each iteration of the event loop
    user.py       resolves paths and sends requests as one POSIX user
    sessions.py   sessions without a socket, which the calls of one client share
    arguments.py  validates and converts the fields of requests
    replies.py    converts answers to the public messages

To add a call, declare it in the contract, also in `AnyRequest` and `AnyResponse`, and write a method with its name in
service.py. If its result can be large, add a bound to batches.py.
"""
