"""Published methods to compare with; recipes and `gossamer.methods` offer them like all others.

They follow the import rules of `methods`, and only the list of all methods imports them.
"""
