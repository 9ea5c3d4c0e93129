"""The facts about a process's runtime on which a method depends; a replay has them on its tape."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Rules:
    """A method's facts about its runtime and hardware. The defaults are the simulator's.

    Args:
        answers_between_steps: the paper's learner answers a pull only after its step. An answer
            during the step needs a copy of the parameters after each step, which is too slow for a
            large model, and for a user's model whose values have to be fetched.
        works_beside_steps: such a learner checks, encodes and decodes fragments during its steps.
        takes_means_early: an all-reduce adopts its first segments while it sends later ones, which
            saves memory and changes no result. If false, only with long, encoded vectors.
        trains_on_cpu: merges compete with the steps for cores, and so are rarer.
        ranks: the processes of this site, which share the work of a merge.
        size_scale: the size of the model that a simulation is timed as, over the trained one's.
        plain_bf16: that model's weights have no fp32 copy on the GPU, so merges copy more.
    """

    answers_between_steps: bool = False
    works_beside_steps: bool = False
    takes_means_early: bool = False
    trains_on_cpu: bool = False
    ranks: int = 1
    size_scale: float = 1.0
    plain_bf16: bool = False
