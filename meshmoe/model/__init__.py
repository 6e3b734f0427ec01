"""Model files: checkpoint formats, their division into trunk and experts, digests, stores and downloads."""

import os

# Otherwise transformers downloads kernels from the hub when it loads a model, and runs them in place of its own code.
os.environ["USE_HUB_KERNELS"] = "NO"
