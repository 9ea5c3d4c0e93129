"""Reading data files, and dividing their samples among workers.

- `files`, `tables`: which files are read, their bytes, and their rows.
- `documents`, `corpus`: the texts or conversations in them.
- `tokenizer`, `chat`, `token_files`: their tokens, and the token cache.
- `sequences`: shards, held-out blocks and epochs of bytes or tokens; `packing`: of examples.
- `image_files`, `partition`: IDX and CIFAR-10 files; i.i.d. and Dirichlet splits.

A batch is a pure function of (seed, worker, step). Orders and splits come from raw random bits and
a stable sort, because numpy's distributions may change between versions. No file is unpickled.

May import `training` and the layers below it.
"""
