"""A run's model as files: which ones count, how they are written, and how they travel.

- A process that has finished leaves its `results`. `best_record` names the run's best round.
- `selection` chooses the files that are the run's model, and `averaging` reads their mean.
- `writing` saves a model in its library's format, and `adapters` in PEFT's. `program_model` checks
  a program's with `read_back`, and records its `loading`. `pretrained` gives a checkpoint that
  format, and `output_lock` orders the sites that share a Trainer's folder.
- `mirror` fetches the model from the sites or the bucket, and `best_copy` that of the best round.

The steps that lead to these files are in `cluster.process.ending`; `cluster.export` has the
public function.
"""
