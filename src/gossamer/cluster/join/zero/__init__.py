"""The partitioned state of DeepSpeed inside a site. Nothing here imports DeepSpeed."""
