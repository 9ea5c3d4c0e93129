"""What a model has besides the offsets of its parameters, which are in `training.layout`.

- `parts`: its embedding, layers and head; `saved_tensors`: the tensors that are saved.
- `buffers`: its buffers as flat vectors; `norm_statistics`: those of batch normalisation.
- `watch`: changes of state that lies in no flat vector.
"""
