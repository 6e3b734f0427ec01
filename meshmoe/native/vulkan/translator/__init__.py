"""Translates the kernels from LLVM IR to SPIR-V for Vulkan. It raises `NotImplementedError` on what it does not know.

Clang inlines everything, so a kernel is one function of scalars. Vulkan differs from LLVM in two ways: it has no
pointer that can point into any memory (`pointers`, `memory`), and its branches must be nested (`control_flow`).
`llvm` parses the input, `instructions` translates arithmetic, `spirv` encodes the output, and `kernel` joins them.

This package imports only the standard library, because it runs while the wheel is built.
"""
