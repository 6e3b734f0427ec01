"""Downloads whole or partial models from a Hugging Face hub, or from Ollama's registry.

- A name that matches several models is rejected with a list of the candidates.
- A complete copy of the named revision (by default ``main``) on disk or in the hub's cache (``~/.cache/huggingface``)
  is served without contacting the hub. If that cache has only an earlier snapshot whole, and the hub cannot be reached,
  that one is served with a warning.
- Weights that another download, that cache or Ollama has are hard-linked, so do not edit them in place. ``--to`` copies
  them.
- A download that would replace a file which you have added or changed is refused.
- Repeat the command to resume an interrupted download. An update needs disk space for the files that changed, and
  replaces the old revision only when it is complete. A revision that a mesh depends on is kept beside the new one, as
  ``OWNER/NAME@COMMIT``, until you delete it. In a directory that you have chosen, such an update is refused.
- Every file is checked against the publisher's digest, whether it arrives whole (`resuming`) or in parts (`verifying`).
- A mesh downloads each expert about once, and again only if no node has it any more. ``HF_HUB_OFFLINE=1`` turns the hub
  off.
- ``$HTTPS_PROXY`` and ``$ALL_PROXY`` set an HTTP or SOCKS 5 proxy, ``$HF_ENDPOINT`` selects another hub, and
  ``$HF_TOKEN`` gives access to private and gated models.
- ``pull --json`` prints lines of ``{"activity", "done_bytes", "total_bytes"}``, and then ``{"model", "kind",
  "path"}``.
"""
