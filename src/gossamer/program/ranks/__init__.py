"""Lets several processes that train one model (a site) act as a single worker.

`site` defines their collective operations, and `process_group` implements these for a PyTorch
process group. All ranks follow the `commands` that rank 0 broadcasts.
"""
