"""The cluster runtime: workers are processes that communicate by gRPC, with mutual TLS.

Its folders in layers, each of which imports only those before it:

1. `net`, `relay`: addresses, certificates and gRPC channels; tunnels to what cannot be dialled.
2. `transport`, `probe`: messages and letters between processes; `gossamer probe`.
3. `checkpoints`, `bucket`: a process's saved states and its disk; their copies at a URL.
4. `model`, `record`: the run's model as files; journals and event tapes.
5. `coordinator`: the server around the membership, and its client.
6. `process`: worker and syncer processes. Start there.

The modules beside them are shared with launchers and programs:

- What is run: `settings`, `job`, `program_fingerprint`, and the `changes` that a resume may make.
- Between a process and its supervisor: `environment`, `site_name`, `signal_relay`, `outcome` and
  `full_device`.
- For commands: `export`, `progress_lines` and `relay_process`.

May import `runtime` and the layers below it; never `sim`.
"""
