"""Addresses, certificates and gRPC connections, for the transport and the coordinator alike.

`addresses` parses and probes HOST:PORT, and `link_options` has a process's options, such as its
`proxy`. `certs` issues and loads the certificates for mutual TLS, whose end is in `validity`;
without them `local_users` keeps the machine's other users out. `channels` opens gRPC channels and
servers, `sockets` plain connections for threads, and `tls_diagnosis` finds out why a secure
connection fails. `keepalive` closes the connections that are lost, by what `socket_info` reads.

This is the lowest layer of `cluster`: it may import `runtime` and the layers below that.
"""
