"""The variants of `cuda_loop.py`, with what each does beyond a loop under bf16 autocast."""

VARIANTS = {
    "compile": "torch.compile",
    "bf16": "weights in bf16",
    "fp16": "fp16 with a GradScaler, which skips some steps",
    "graph": "the whole step in a CUDA graph, which is captured anew during the run",
    "graph_host": 'the same in the default capture mode, with state_on="host"',
    "streams": "the loop on a side stream, with batches copied on another and a GPU that lags",
    "rate_tensor": "the learning rate in a CUDA tensor; Gossamer must not wait for it",
    "full": "a GPU with less free memory than one copy of the model",
}
