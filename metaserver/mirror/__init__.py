"""A leader's dealings with other clusters: following a source, forwarding changes to it, keeping data for mirrors, promotion.

leader/mirroring.py starts these tasks, and admin/mirror_service.py answers the calls about them.
"""
