"""Addresses, certificates and gRPC connections, for the transport and the coordinator alike.

`addresses` parses and probes HOST:PORT. `certs` issues and loads the certificates for mutual TLS,
with `revocations` and `expiry`. `channels` opens gRPC channels and servers, `sockets` plain
connections for threads, and `tls_diagnosis` finds out why a secure connection fails. `silence`
closes the connections that are lost, by the `keepalive` of their link; it reads `marked_sockets`.
Without certificates, `local_users` and `own_calls` keep the machine's other users out.
`sealing` encrypts what a process leaves with others.

This is the lowest layer of `cluster`: it may import `runtime` and the layers below that.
"""
