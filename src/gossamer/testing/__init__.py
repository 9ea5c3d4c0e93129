"""Tools to try a run on slow links: `namespaces` makes hosts on one machine.

May import `cluster` and the layers below it.
"""
