"""The leader's background work: it reaps orphans, sweeps the trash, makes clones, and watches space and quotas.

leader/background_work.py starts these tasks; leader/elected_state.py starts those of space.py, overhead.py and limit_survey.py.
"""
