"""Ends a program that has received a signal, or one of whose ranks hangs in a collective.

`watchdog` is the thread that decides. `signals` catches the signals, and `hangs` finds the rank
that holds up the others, by heartbeats between the ranks.
"""
