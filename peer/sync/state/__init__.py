"""What this device knows about its working copies and synced folders.

`copies` is the registry. Each entry is a `live_copy`, with a saved record that `transitions` change, and the scan results
in `local_state`. `folder_settings` has the saved options of a path. `metadata` and `relocation` maintain the hidden
directory by which a folder is recognized after it was unmounted, moved or restored.
"""
