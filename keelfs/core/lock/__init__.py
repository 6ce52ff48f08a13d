"""File locks and claims: the locking rules as pure values, and their records in the state."""
