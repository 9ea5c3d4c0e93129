"""The bytes of partial payloads, which have any size below a dense one, for slow links.

- `formats`: what a payload consists of, and a vector's tiles; start here.
- `factors`: a matrix's low-rank factors; `tile_values`: the arithmetic from values to bytes and
  back.
- `masks`, `mask_search`: the values that factors must leave as they are.

The merge that sends them is in `gossamer.decoupled.merging.partial`.
"""
