"""The options and the output of the commands, in one module for each command or group.

`gossamer.cli` registers them, and `options` has what they share. The work is done by the layers
below, all of which may be imported. What is slow to import is imported where it is used, so that
`--help` is quick.
"""
