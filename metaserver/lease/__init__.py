"""Exclusive leases on directories, as the leader sees them (docs/concepts/leases.md). lessor.py grants them. The way of a
recall:

1. `Admission.defers` (admission.py) finds that a request needs another session's directory, and holds the request back.
2. `LeaseTable.wait` (table.py) sends the recall.
3. `LeaseTable.returned` gets the answer, or `LeaseTable.look` revokes the lease after a lease period. The request goes on.

An admin call recalls a volume's leases with `Leasing.suspended` (leader/leasing.py).
"""
