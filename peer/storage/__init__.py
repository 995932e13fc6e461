"""Storage: the content that this peer has on its disks. All code in this folder blocks, so it runs in threads.

`index` records which content is where, and `store` reads it by its hash. For sharing, `scanner` lists files and `hasher`
cuts them. For a download, `plan` decides what changes in the target, `staging` collects the new files, and `update` puts
them in place; what they replace goes to the `trash`.
"""
