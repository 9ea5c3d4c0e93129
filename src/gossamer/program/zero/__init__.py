"""Lets a site train with DeepSpeed ZeRO, which partitions weights and optimizer state over ranks.

These modules present that state by parameter, as plain PyTorch has it. None imports DeepSpeed.
Start at `parameters` and `optimizer`; `partitions` locates the values for both.
"""
