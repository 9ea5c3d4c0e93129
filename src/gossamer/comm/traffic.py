"""The two classes of traffic, and how both runtimes treat them."""

from dataclasses import dataclass

CONTROL_BYTES_MAX = 1 << 16  # between hosts, larger control messages go with the payload


@dataclass(frozen=True, slots=True)
class Traffic:
    """The treatment of a message: `PAYLOAD` or `CONTROL`. These fields are all that differs.

    Args:
        is_encoded: encoded by the method's codec (`comm.coding`); else sent as it is.
        is_scaled: charged with the bytes of the model that the recipe's `timing` describes; else
            with its own.
        may_fail: links lose and damage it by chance, as the recipe's `network` says; else only
            where its worker loses everything (`failure_unit = "worker"`).
        is_checked: NaN and infinity are refused, and the simulator finds out who writes to a
            payload on its way; else it may hold any bits.
        goes_first: never waits behind payload. Between hosts it has a connection of its own, if
            it is small (`CONTROL_BYTES_MAX`).
    """

    is_encoded: bool
    is_scaled: bool
    may_fail: bool
    is_checked: bool
    goes_first: bool


PAYLOAD = Traffic(is_encoded=True, is_scaled=True, may_fail=True, is_checked=True, goes_first=False)
"""Parameters, gradients and the like: what grows with the model."""

CONTROL = Traffic(
    is_encoded=False, is_scaled=False, may_fail=False, is_checked=False, goes_first=True
)
"""Votes, counters, predictions and buffers."""
