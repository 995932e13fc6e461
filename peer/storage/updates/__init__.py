"""Changes the files of a working copy according to a `Plan`, and recovers after a crash."""
