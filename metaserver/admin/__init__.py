"""The gRPC services of the admin port, and what their calls do. A new call needs:

1. its messages and its `rpc` in protos/admin.proto (`make protos`);
2. a row of RULES in call_rules.py, which says who may make it;
3. a method of AdminService in admin_service.py, decorated with `answering` (base_service.py);
4. a method of AdminClient in keelfs/admin_client.py.

The other `*_service.py` modules serve protos/activity.proto and protos/changelog.proto in the same way.
"""
