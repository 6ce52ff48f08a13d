"""File locks: their rules as values, and their records in the state."""
