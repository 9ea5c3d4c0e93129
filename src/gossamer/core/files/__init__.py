"""Reading and writing files.

- `atomic`: writes that leave the old or the new content; `text_files`: the files that users name.
- `run_files`: the names in a run's folder; `metrics_file`: its events.
- `checkpoint_folders`: numbered folders with checksums; `stored_tensors`: safetensors files.
"""
