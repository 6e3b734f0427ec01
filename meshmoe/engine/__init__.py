"""The inference engine of one node. It runs a model's layers on a device, and never talks to peers itself.

Start at `engine`, the public interface. A request passes through these packages:

- `scheduler` chooses the requests of the next forward pass (continuous batching, chunked prefill).
- `routing` chooses the nodes that compute them, and `pipeline` keeps all of those busy.
- `kvcache` gives them KV blocks, and reuses cached prefixes.
- `backends` run the forward pass on the CPU or on GPUs.
- `sampling` turns logits into tokens and text.

All of this happens on the compute thread of `runtime`. Layers and experts that other nodes hold are reached through
the protocols in `remote_interface`.
"""
