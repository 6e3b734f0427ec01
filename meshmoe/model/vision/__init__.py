"""Vision models: image decoding, and loading and transferring the vision encoder."""
