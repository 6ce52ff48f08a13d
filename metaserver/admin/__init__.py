"""The gRPC services of the admin port, and what their calls do. A new call needs:

1. its messages and its `rpc` in protos/admin.proto (`make protos`);
2. a row of RULES in call_rules.py, which says who may make it; if the dashboard does, also VISITS or ACTIONS there;
3. a method of AdminService in admin_service.py, decorated with `answering` (base_service.py);
4. a method of AdminClient in keelfs/rpc/admin_client.py;
5. a row of EXPECTED in tests/unit/metaserver/access/test_roles.py, and one of WORST in bench/worst/table.py.

A call that changes the state proposes an operation, as SetVolume does (docs/ARCHITECTURE.md, "Adding an operation").
Leaseholders have unsent changes, so a call that reads files or usage first awaits `_collect_journals` (base_service.py).
A call that changes what mounts may do runs in `Leasing.suspended` (leader/leasing.py), and begins with `call.require_grants`.
A call that changes names uses `Leasing.change_names`.
For the call's command, see keelfs/cli/__init__.py.

The other `*_service.py` modules serve protos/activity.proto and protos/changelog.proto in the same way.
"""
