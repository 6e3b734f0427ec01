"""GGUF files: their metadata, tensor names and tokenizers, mapped to those of transformers.

Some forks of llama.cpp store their own layouts under its type numbers, such as Ternary Bonsai's ``Q2_0`` (take
``Q2_0_g64``). Such files are rejected.

Machines that each bring their own copy of a GGUF file need the same versions of meshmoe and transformers, because the
tokenizer and configuration are derived from it. A machine that joins without ``--model`` does not. If a file's chat
template is only the name of one built into llama.cpp (other than ``chatml``), it serves completions, but no chats.
"""
