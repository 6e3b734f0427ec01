"""Model files: checkpoint formats, their division into trunk and experts, digests, stores and downloads.

For Jamba, MiniMax-01 and Inkling, peers compute only individual experts. Laguna with ``moe_router_logit_softcapping``
runs on the transformers backend.

- Gemma 4 E2B and E4B run all layers on one node and one GPU, because later layers read the KV cache of earlier ones.
  Peers can still compute slices.
- GGUF files of Mistral 7B 0.1 do not record its sliding window of 4,096 tokens, so its layers attend to the whole
  context.
"""

import os

# Otherwise transformers downloads kernels from the hub when it loads a model, and runs them in place of its own code.
os.environ["USE_HUB_KERNELS"] = "NO"
