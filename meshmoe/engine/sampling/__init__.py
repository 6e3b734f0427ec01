"""From logits to tokens and text: sampling, constrained decoding and detokenization."""
