"""Update rules of outer optimizers, in place on flat vectors. Nothing here communicates.

`nesterov` has the rules of DiLoCo and asynchronous DiLoCo, and `double_momentum` anytime averaging
and STORM. `rule` chooses the values of `outer = "auto"`. `fused` gives a step the same bits on
every CPU, and `zero_pages` a momentum that takes no memory until it is used.

May import `training` and the layers below it.
"""
