"""Small tools that know nothing of training.

Files: `files` (atomic writes), `text_files`, `stored_tensors`, `checkpoint_folders`, and
`run_files` (the names in a run's folder). Text for people: `units`, `shell`, `urls`. The process:
`signals`, `loader_signals`, `heartbeat`, `host_memory`, `forks`, `cores`, `host_turns`,
`gc_tuning`, `debug_log`, `profiling`.
Reproducibility: `seeding`, `fingerprint`. The `limits` on what users give.

May import only `errors` and `stored`.
"""
