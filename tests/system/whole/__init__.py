"""One random test of the whole system: programs, administrators and faults at the same time, compared with a model.

| module | contents |
|---|---|
| `verbs/` | everything that can happen, one function each. **A new feature adds its verbs here** |
| `plan.py` | the table of verbs; which ones a seed draws, and which of them run at the same time |
| `step.py` | what a verb works with: random choices, calls on a mount and in the model, commands |
| `world.py` | the cluster, its mirror and its mounts |
| `model.py`, `tree.py` | the expected state of the mounts; how trees are read and compared |
| `twin.py`, `du.py` | Linux as the judge of who may read what, and `du` as the judge of quotas |
| `identities.py` | how a thread acts as another user |
| `listed_backups.py` | checks after each step that every listed backup is complete |
| `readers.py`, `trimming.py` | the readers of the changelog; how servers are made to trim it |
| `submounts.py` | the file systems that are mounted on directories of the volumes |
| `run.py`, `defects.py` | runs a plan; the planted defects that a run must find |
"""
