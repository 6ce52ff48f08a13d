"""Access control: who a client is, which grant applies, and what the grant allows (docs/concepts/grants.md).

These rules know nothing of sessions. session/permits.py applies them to streams, and admin/gate.py to admin calls.
"""
