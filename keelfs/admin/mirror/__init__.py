"""Creates mirrors, switches over to them, and finds what a failover has lost."""
