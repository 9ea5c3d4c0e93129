"""The default method's arithmetic and decisions, without its protocol.

Site i trains its own weights theta_i. A syncer holds the global weights Theta, a momentum v, and
the error e of its rounding. Each fragment of the model is merged on its own, during training:

    site i    a_i = C(Theta - theta_i)              its answer; the rest stays in theta_i
    syncer    Delta = the weighted mean of the a_i
              e += the outer step of Delta and v
              u = C(e);  e -= u;  Theta -= u        the update
    site i    theta_i += a_i - u                    when u arrives; its later steps are kept

In a *dense* merge C rounds all values to three levels. In a *partial* one, on a slow link, it gives
each matrix low-rank factors, and rounds one slice of what they miss.

- `interval`: how often the sites merge; `sizes`: whether a merge is partial, and how small.
- `plan`: all decisions about one merge, as a frozen value, and each answer's weight.
- `outer_step`: the step, with its momentum and rates.
- `rounding`: C and e in a dense merge; `partial`: a partial merge of one matrix.
- `relearning`: the detection of models that partial merges suit badly.
- `last_merge`: the rules of a site's last merge, and of the first after an outage.

Each constant stands beside its formula. A site's learning rate is in
`gossamer.training.scaling.step_factor`, and C's bytes are in `gossamer.comm.codec`. The whole
algorithm is in docs/explanation/default-method.md, and as a plain loop in
examples/default_method.py.

Nothing here sends, waits, reads a clock or knows of ranks; `gossamer.decoupled` does.
"""
