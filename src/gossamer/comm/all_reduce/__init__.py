"""The machinery beneath the averages of `gossamer.comm.collectives`, which has their rules.

- `segments`: the pipeline of an average, and the means of its chunks.
- `attempts`: one attempt, from the exchange to the adoption; `agreement`: the vote between these.
"""
