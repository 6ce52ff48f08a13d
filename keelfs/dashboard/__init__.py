"""The web dashboard (docs/guides/dashboard.md). Start with pages.py; app.py has the rules of HTTP."""
