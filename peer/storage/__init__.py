"""The peer's content-addressed storage. The code in this package blocks, so callers run it in threads.

`Index` records where content is, and `Store` reads it by hash. To share files, `scan` lists them and `Hasher`
chunks them. To download, `make_plan` computes the changes to the target, `Staging` collects the new files,
and `Updater` renames them into place. Replaced files go to the `Trash`.
"""
