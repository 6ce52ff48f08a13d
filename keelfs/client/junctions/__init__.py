"""Crosses junctions (docs/concepts/junctions.md): one tree of several volumes, each with a file system of its own.

routing.py    Junctions        the Operations that callers use; sends each call to the volume of its inode
volumes.py    AttachedVolumes  which junction shows which volume; opens and closes the volumes' clients
homes.py      Homes            which volume has an inode
walks.py      Walks            stops programs that were told to stay on one file system
log.py        VolumeLog        begins and ends a volume's session; with takeover, it resumes one
"""
