"""The sync engine, which serves `get`, `share` and all sync modes.

It works like a Kubernetes controller. The reconciler observes the group (`GroupView`) and the disk
(`DiskState`), asks a pure planner for the next step of each working copy that may have changed, and runs that
step. The sync status is derived from the same observations.

- Observing the disk: `Watcher` receives events, `Scanner` schedules scans, and `Comparison` performs one.
  `TopLevel` finds the shares and the local entries that need a working copy.
- Deciding: `planning` has the planner, and builds the next version. The merge of an incoming version is
  `make_plan`, in the storage package.
- Acting: `Reconciler` runs the functions in `steps`. `PrivatePaths` keeps them from exposing private files.
- Requests: `Folders`, `Gets` and `Shares` turn commands into state for the planner.
- Reporting: `status` renders the planner's result for the user and for the trackers.
"""
