"""``meshmoe backup`` and ``restore``: all that people have made on this machine, in one file without weights.

- `file` has the format, with its checksum.
- `contents` collects what a backup holds besides the page's chats, and merges that into another machine's files.
- `losses` compares a new backup with the one that it would replace.
- `settings` decides which settings work on the machine that is restored.

A backup has neither the node's key pair nor the mesh's secret, so a restored machine is a new node.
"""
