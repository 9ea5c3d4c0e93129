"""The end of a run: all members come to hold the same final model.

- `model_agreement`: the way to that model in both runtimes. Start here.
- `final_average`: the replicas' last average, if the method leaves them with different models.
- `best_model`, `final_ema`, `held_zeros`: what programs share besides the last weights.
- `final_tensors`, `final_group`: how the members exchange such tensors, and numbers.
"""
