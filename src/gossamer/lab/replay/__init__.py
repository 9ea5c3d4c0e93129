"""Replays of real runs in one process, bit for bit, from the event tapes of their processes.

A method's result depends on the seed, the data, and the answers of its context, in their order. A
tape has those answers without the payloads. A replay runs all processes in one virtual loop, and
each event waits until its sender has computed the payload again. So only the release that has
written a tape can replay it.

- `tapes` reads the tapes, and `conductor` runs a replay.
- `player` runs one process, and `replayer` feeds it the taped answers and its peers' payloads.
- `faults` turns the failures on the tapes into a fault plan for the simulator.

May import `sim`, `cluster` and the layers below them.
"""
