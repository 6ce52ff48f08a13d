"""The commands' logic for setting up, monitoring and stopping nodes and clusters."""
