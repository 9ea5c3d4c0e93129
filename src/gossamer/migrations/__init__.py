"""Migrations: what earlier releases stored or were given, in today's form.

Stored data: `checkpoints`, `simulations`, `states`, `stores`, `endings`. Names in users' recipes,
commands and programs: `recipes`, `flags`, `names`, `arguments`, `modules`. The writers of old
`tapes`. What a stored run keeps: `releases`, `programs`, `defaults`, `tasks`.

Migrations are functions on plain documents and tensors. They import no other layer than `errors`,
so that each layer can call them. Stored files are read through them, and never rewritten. A new
layout needs a new version, and a migration that keeps the runs in `tests/releases/stored` working.
"""
