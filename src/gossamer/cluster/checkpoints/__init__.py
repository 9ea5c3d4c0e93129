"""A process's checkpoints, and the disk that holds them.

Start with `checkpoint`, which writes, verifies and prunes them; `worker` and `syncer` load each
role's. `tensor_file` has the files' format, `host_copies` the copy that is written during training,
and `abandoned` what a rollback leaves behind. `user_state` and `state_copies` hold a program's
`state=`. `disk_room` finds a process's budget, and `disk_keeper` keeps the checkpoints and the
update log (`update_files`) within it. When a process saves is decided in
`cluster.process.saving`.
"""
