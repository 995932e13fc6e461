"""The calls that differ between operating systems. No other part of the product makes them, which `make lint` checks.

| Module | Interface |
|---|---|
| `entries` | Directory entries, found one name at a time and never through a link, and atomic renames. |
| `paths` | Which names the system can store, and absolute paths. |
| `files` | Opening files, reading and writing at an offset, and what the system knows about an open file. |
| `access` | The mode, group and ACLs of an entry, and what a new one inherits from its directory. |
| `file_systems` | Preallocation, copy-on-write clones, and facts about a file system. |
| `mounts` | The mount points in a directory, and which disk a path leads to. |
| `durable_files` | Flushing to disk, and replacing a small file atomically. |
| `temporary_files`, `umask` | The directory for temporary files, which may not exist; the process's umask. |
| `locks` | Advisory locks on whole files, and lock files that name their holder. |
| `ownership` | Whether another local user may have planted a file. |
| `other_users` | Keeping the owner of another user's directory in a command that runs as root. |
| `processes`, `child_processes`, `piped_child` | Finding, stopping and replacing processes; starting them. |
| `forks` | Keeping the calling program from forking for a moment. |
| `shell` | Wildcards and quotes in a typed path. |
| `terminal` | Discarding pasted input. |
| `features` | The features that a system lacks altogether. |
| `resource_limits` | The limits on memory and file descriptors. |
| `sockets`, `control_socket` | TCP options; the private socket between a client and its daemon. |
| `desktop`, `autostart` | The file manager, the browser and notifications; starting at login. |
| `machine` | The machine's id, operating system and default gateway, and a clock that stops during sleep. |

These modules are the interface: each has the signatures and contracts of its functions. Where systems differ much, it
only declares them, under `if TYPE_CHECKING`, and at run time imports them from the module of the same name in `posix/`
or `windows/`. mypy checks the callers against the declarations, and `tests/trimaran/system/test_interface.py` checks
that both implementations match them.

Callers ask what is possible, and never which system this is. A feature that a system lacks has a documented fallback,
such as a result of False. Unless a docstring says otherwise, a function blocks, may run in any thread, and raises
`OSError` with the `errno` that POSIX specifies. An `int` that stands for a file or a directory is a descriptor.

Every command imports this package, so it uses only the standard library, without `asyncio`.
"""
