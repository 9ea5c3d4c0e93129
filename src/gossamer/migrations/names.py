"""Attributes of methods that the first release had."""

from typing import Any, get_type_hints

_OVERLAPPING = {"a2cid2", "ad_psgd", "decoupled_diloco", "eager_diloco"}


class StateClass:
    """`Method.State`, where a method does not set it: the class that its `init` returns."""

    def __get__(self, instance: object, owner: Any) -> Any:
        try:
            return get_type_hints(owner.init)["return"]
        except KeyError, NameError:
            raise AttributeError(f"{owner.__name__}.init does not name its state's class") from None


def overlaps(method: Any) -> bool:
    """Return whether one of the first release's methods hides communication behind training."""
    if method.name == "factored_gossip":
        return bool(method.mix1 != "none")
    if method.name == "streaming_diloco":
        return bool(method.due_steps > 0)
    if method.name == "dsgd":
        return bool(method.order == "combine_then_adapt")
    return method.name in _OVERLAPPING
