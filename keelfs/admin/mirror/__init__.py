"""Creates mirrors, and finds what a failover has lost."""
