"""Migrations: what earlier releases stored or were given, in today's form.

They are functions on plain documents and tensors, and import no other layer, so that each layer can
call them. Stored files are read through them, and never rewritten.
"""
