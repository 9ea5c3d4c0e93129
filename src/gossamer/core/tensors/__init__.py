"""Tools for PyTorch's tensors, wherever they lie.

- `values`: norms, finiteness and bytes; `profiling`: named ranges for the profiler.
- `host_memory`: large blocks on the host; `streams`: a device's queues, and pinned memory.
"""
