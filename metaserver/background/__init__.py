"""What the leader does on its own: it reaps orphans, sweeps the trash, makes clones, and watches space and quotas.

leader/background_work.py starts these tasks; leader/leader_state.py starts that of space.py.
"""
