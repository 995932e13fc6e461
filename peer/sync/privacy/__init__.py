"""The one check that decides which local entries may leave the device.

A scan finds the entries that are ignored or may be private (`Scan.kept`), and a review finds the *earlier changes*
(`planning.consent`). Each gets a saved `Hold`. From then on the record decides, and no longer the rule:

- `ledger` keeps the records current, and recognizes a held entry by its path or its inode. Every scan runs it.
- `copies` recognizes it by its content.
- `guard` holds such copies, and withdrawn content. `Hashing` runs `PrivacyGuard.check` on all that is about to be
  published, for `share`, `send` and synced folders alike.
  A further reason that depends on content belongs in that method.
- `scan_options` gives a scan what it needs of the record, and `databases` has the exception for KeePass.
- `former_rules` keeps the ignore rules that have stopped applying.

Only an answer, or the option that stands for it, ends a hold. The path of an entry that is gone is free again after a day,
but its content is not. An answer about earlier changes also frees the paths that have the group's files again.
"""
