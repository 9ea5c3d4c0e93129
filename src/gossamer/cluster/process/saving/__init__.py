"""When a process saves its state, and which checkpoints it keeps.

Start with `checkpointer`, which takes a worker's checkpoints; `saver` writes them beside training.
`shutdown` saves at a signal, `save_turns` where a disk has room for only one checkpoint, and
`state_copies` a program's `state=` after each round. `folder` opens all files of a process, and
`retention` prunes them. The files themselves, and the disk's budget, are in `cluster.checkpoints`.
"""
