"""Encoder layers for images and embeddings, with the same bits on every CPU and GPU and in any batch.

A family describes its layers (`description`), and `EncoderStack` computes them with the decoder's kernels
(``source/blocks/encoder.h``), on a GPU if one has memory for them (`gpu`). What comes before and after the layers runs
on the CPU, with `operations` wherever the order of a sum or an elementary function matters.

As in a decoder, float32 weights get float32 attention, and all others integer attention
(``source/attention/codes.h``), which is several times as fast and about as accurate as float16.
"""
