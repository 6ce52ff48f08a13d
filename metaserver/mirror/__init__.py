"""A leader's work with other clusters: following a source, forwarding changes to it, keeping data for mirrors, and promotion.

leader/mirror_state.py and leader_state.py start these tasks, and admin/mirror_service.py answers the calls about them.
"""
