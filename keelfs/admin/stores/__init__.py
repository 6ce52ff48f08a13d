"""Object stores as a whole: who owns one, what in it is garbage, and copies from one to another."""
