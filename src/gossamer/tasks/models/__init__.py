"""The networks of the built-in tasks: `llama`, `decoders` (also Hugging Face's) and `vision`.

May import `tasks.data`, `training` and the layers below it.
"""
