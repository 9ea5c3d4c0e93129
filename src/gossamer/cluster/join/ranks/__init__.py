"""The processes of a site, which together are one worker.

`site` is their interface, and `process_group` implements it. All follow rank 0's `commands`.
"""
