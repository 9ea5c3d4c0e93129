"""A large model merges less often than a small one, so benchmarks are timed as one of six jobs.

As in a launched run, three or more sites have a syncer each, and two have one at site 0.
"""

from dataclasses import dataclass

import gossamer as gm
from gossamer.tasks.models.llama import SHAPES, LlamaShape

LLAMA_8B = LlamaShape(
    vocab_size=128_256,
    dim=4096,
    num_layers=32,
    num_heads=32,
    num_kv_heads=8,
    ffn_dim=14_336,
    tie_embeddings=False,
)


@dataclass(frozen=True, kw_only=True)
class Job:
    """A training run of a real size.

    Attributes:
        ranks: the GPUs of each site.
        bits_per_s: the bandwidth of each site's link, in each direction.
        steps: the steps of all sites together.
        optimizer_s: the part of `step_s` that a step takes whatever its batch: clipping and AdamW.
        lora: the rank of the adapters; None: all weights are trained.
        disk: the rate of each site's disk; None: the simulator's default.
    """

    sites: int
    bits_per_s: float
    shape: LlamaShape = LLAMA_8B
    ranks: int = 8
    steps: int = 2000
    step_s: float = 4.0
    optimizer_s: float = 0.1
    lora: int | None = None
    disk: str | None = None

    def tensor_shapes(self) -> list[tuple[int, int]]:
        """Return the shapes of the trained matrices."""
        model, dim = self.shape, self.shape.dim
        attention = [(dim, dim), (model.head_dim * model.num_kv_heads, dim)] * 2
        matrices = (attention + [(model.ffn_dim, dim)] * 3) * model.num_layers
        if self.lora:
            return [(self.lora, side) for matrix in matrices for side in matrix]
        return [(model.vocab_size, dim)] * (1 if model.tie_embeddings else 2) + matrices

    @property
    def parameters(self) -> int:
        """The number of trained parameters."""
        return sum(rows * columns for rows, columns in self.tensor_shapes())

    def describe(self) -> str:
        """Return the job in words, for a table."""
        trained = f"LoRA of rank {self.lora}" if self.lora else f"{self.parameters / 1e9:.2g}B"
        return f"{trained}, {self.sites} sites, {self.bits_per_s / 1e9:g} Gbit/s"

    def method(self) -> gm.Method:
        """Return the default method, with its syncers on the sites' links."""
        syncers = self.sites if self.sites > 2 else 1
        return gm.build_method("recommended", {"syncers_at": "sites", "syncers": syncers})

    def network(self) -> gm.Network:
        """Return the sites' links."""
        return gm.Network(bandwidth=f"{self.bits_per_s:.0f}bit/s", latency="20ms")

    def timing(self, speeds: tuple[float, ...] | None = None) -> gm.Timing:
        """Return the timing with which a model of any size merges as this job's model does."""
        return gm.Timing(
            step_time=self.step_s,
            parameters=self.parameters,
            speeds=speeds,
            ranks=self.ranks,
            disk_rate=self.disk,
        )


JOBS = {
    "A": Job(sites=2, bits_per_s=10e9),
    "B": Job(sites=2, bits_per_s=1e9),
    "C": Job(sites=4, bits_per_s=1e9),
    "D": Job(sites=4, bits_per_s=50e6, ranks=1, lora=16),
    "E": Job(sites=8, bits_per_s=1e9, shape=SHAPES["llama-1.5b"], steps=8 * 60_000, step_s=1.0),
    "F": Job(sites=4, bits_per_s=200e6),
}
