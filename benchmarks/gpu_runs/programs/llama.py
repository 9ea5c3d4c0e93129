"""What the programs with a Llama share: their arguments, and the model with random weights."""

import argparse

import torch
import transformers
from shapes import SHAPES


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser()
    parser.add_argument("--device", required=True)
    parser.add_argument("--shape", required=True, choices=SHAPES)
    for name in ("steps", "batch", "length", "accumulation"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--learning-rate", type=float, default=2e-5)
    parser.add_argument("--pace", type=float, default=0.0, help="seconds of sleep in each step")
    return parser


def ballast(device: str, free_gb: float | None) -> torch.Tensor | None:
    """Return a tensor that makes a GPU look like a smaller one."""
    if free_gb is None or device == "cpu":
        return None
    num_bytes = max(0, torch.cuda.mem_get_info()[0] - int(free_gb * 1e9))
    return torch.empty(num_bytes, dtype=torch.uint8, device=device)


def build_llama(name: str, device: str, dtype: torch.dtype) -> transformers.PreTrainedModel:
    """Return the model of a shape, with the same weights in each process."""
    shape = SHAPES[name]
    config = transformers.LlamaConfig(
        vocab_size=shape.vocabulary,
        hidden_size=shape.width,
        intermediate_size=shape.feed_forward,
        num_hidden_layers=shape.layers,
        num_attention_heads=shape.heads,
        num_key_value_heads=shape.key_value_heads,
        tie_word_embeddings=shape.ties_embeddings,
        use_cache=False,
    )
    torch.manual_seed(0)
    with torch.device(device):
        return transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
