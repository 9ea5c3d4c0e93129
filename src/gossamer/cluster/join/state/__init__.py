"""A program's state, as the run reads, writes and checks it.

`parameters` copies the `models` from and to flat vectors. A joiner also gets the state of the
`optimizer` and the `kept_state`; `user_state` and `generators` stay with their rank.
"""
