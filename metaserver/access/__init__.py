"""Access control: who a client is, which grant applies, and what the grant allows (docs/concepts/grants.md)."""
