"""Update rules of outer optimizers, in place on flat vectors. Nothing here communicates.

`nesterov` is DiLoCo's, `delayed_nesterov` that of asynchronous DiLoCo, and `double_momentum` has
anytime averaging and STORM. `rule` chooses the values of `outer = "auto"`. May import `training`
and the layers below it.
"""
