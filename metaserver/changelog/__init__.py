"""The changelog: what every applied entry did, in files beside the state (docs/reference/changelog.md).

admin/changelog_service.py streams it to mirrors and programs.
"""
