"""The parts of a run that the simulator and the cluster runtime share.

- `context`: the one implementation of `Context`, which is all that a method sees. Start here.
- `interfaces`, `messaging`: what a runtime must supply; received messages, and the waits for them.
- `participant`, `worker`, `progress`: joining a run, running the method, and reporting on it.
- `transfer`, `identity`: how a process gets its first state, and whether two have the same model.
- `guard`, `advice`: outliers among the updates, and mistakes in a user's own method.
- `ending`: how the workers agree on one model.
- `membership`, `order`: the coordinator's decisions about members and about data; `message_base`
  is the base of its messages.
- `measure`, `performance`: the replicas' losses and disagreement; the run's pace and verdict.
- `memory`, `host_budget`, `default_syncers`, `compiling`: what is settled before a run trains.

May import `methods` and the layers below it; never `sim` or `cluster`.
"""
