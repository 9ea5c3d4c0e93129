"""What a host needs before its nodes can start: code, data, a Python and packages.

Start at `provision`, which sends the `working_folder` and the `data_paths`; the user's
`credentials` stay on this machine. An environment has Gossamer's `own_wheel` and the project's
`requirements`. A host without a Python first gets the launcher's `tools`, and one without the
internet installs `sent_packages`. The hosts' side is in `host.code_copy` and `host.environment`.
"""
