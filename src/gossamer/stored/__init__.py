"""The only package that knows earlier releases: it returns what they stored in today's form.

- `runs`: a run folder's recipe, journals, endings, hosts and tapes.
- `checkpoints`: a checkpoint's document; `states`: a method's state; `simulations`: a simulator's.
- `programs`: a program's place in its data, its schedulers' calls, and a Trainer's best weights.
- `stores`: a coordinator's store.
- `settings`: the settings within all of these, and in the keys of reproduced results.

These are functions on plain documents and tensors, so that each layer can call them. They convert
in memory, and leave today's form as it is. Writers write one version. A new layout needs a new
version, and a conversion here that keeps the runs in `tests/releases/stored` working.

A resumed run follows today's rules. What cannot be converted is named in a notice.
"""
