"""Tunnels and relays: connections to processes that cannot be dialled.

A *tunnel* is a gRPC stream, on a TCP connection of its own, that carries the bytes of another
connection. That one has its own TLS, from end to end. A process reaches a port of a peer by the
first of these paths that works (`dialer`):

    direct     it dials the port
    tunnel     it dials the peer's gRPC server, through an SSH forward (`forwards`) or its proxy if
               it has one; or it asks the peer, through a relay, to dial back
    relayed    both dial a relay (`server`), which joins the two tunnels

Each process tells the relays which ports it has (`listener`), so a relay never dials anything.
`protocol` has the messages, `pipes` copies the bytes, and `tunnels` is what the transport uses.
"""
