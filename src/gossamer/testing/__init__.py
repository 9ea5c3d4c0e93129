"""Tools to try a run on slow links: `namespaces` makes hosts on one machine.

`delay_line` is its program that imitates a long link.

May import `cluster` and the layers below it.
"""
