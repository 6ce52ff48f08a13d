"""Counters, samples and histories of what a cluster is doing. They are not part of the state.

serving/leader_activity.py feeds them, and admin/activity_service.py reports them.
"""
