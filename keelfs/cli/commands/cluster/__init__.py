"""`keelfs cluster ...`."""
