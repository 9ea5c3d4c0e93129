"""A method of your own: local steps, an average, and a step of chosen length towards it.

Try it in the simulator, beside others, and between real processes:

    gossamer train digits --set method.name=examples/own_method.py:Towards
    gossamer compare digits --method examples/own_method.py:Towards:length=0.5 --method local_sgd
    gossamer launch digits --set method.name=examples/own_method.py:Towards
"""

from pydantic import Field

from gossamer import Context, Method, MethodState, all_reduce_until_complete, synchronise_buffers


class Towards(Method):
    """Go `length` of the way from a round's start to the mean of all workers."""

    length: float = Field(0.7, gt=0, le=2, description="1: take the mean itself, as local_sgd does")

    async def run(self, ctx: Context, state: MethodState) -> None:
        """Train to the end. Each worker runs this, simulated or real."""
        parameters = ctx.replica.parameters  # one flat vector
        async for round_ in ctx.rounds(state):
            start = parameters.clone()
            await ctx.train(self.inner_steps)
            mean = parameters.clone()
            agreed = await all_reduce_until_complete(ctx, round_, "average", mean)
            parameters.copy_(start.lerp_(mean, self.length))
            await synchronise_buffers(ctx, agreed, agreed.members.workers)
