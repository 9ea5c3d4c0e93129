"""Makes a run over SSH ready to train: at its launch, at a resume, and when its hosts change.

Begin at `launcher`, which stays with a run through all its changes. Each `start` decides by the
run's state, and `startup` has its steps, such as the check of each host and its `gpu_use`. `growth`
changes the sites of a run that trains. A host that still answers gives its `replacement` the files
that no other host has.
"""
