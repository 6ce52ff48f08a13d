"""The web dashboard (docs/operations/dashboard.md). Start with pages.py; app.py handles HTTP."""
