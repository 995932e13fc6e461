"""The replica: holds the files of a group with their history, so that the group can lose any device.

`rules.py` decides what to do about one file, `replica.py` asks the trackers and has versions downloaded, `holder.py` looks
after what is held, and `archive.py` changes the disk.
"""
