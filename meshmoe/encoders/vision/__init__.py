"""Vision models: image decoding, and loading and transferring the vision encoder.

The vision encoder runs on the node that receives the request, and must be unquantized in a safetensors checkpoint.
With Gemma 4 26B-A4B and 31B, that node's CPU also computes the sliding-window layers for image tokens.

A GGUF vision model needs its ``mmproj`` file in the same directory, and only nodes that have this file accept images.
``meshmoe pull`` downloads it, as does the node on which a mesh is told to download a model.
 If the directory has several models, name the file
``mmproj-MODEL.gguf``. The ``mmproj`` files of GLM-4.5V and 4.6V are not supported.

Images are cached, so a second question about the same image repeats neither the encoding nor the prefill.
"""
