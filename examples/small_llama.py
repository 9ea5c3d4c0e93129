"""A small Hugging Face Llama with its tokenizer and data, without any download.

The examples `llama_*.py` train it, each with another library.
"""

import lzma
from importlib import resources
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

CHARACTERS = 1_500_000  # length of the text
ENTRIES = 2048  # size of the vocabulary
TOKENS = 128  # tokens in a block
SIZES = {"hidden_size": 192, "intermediate_size": 512, "num_hidden_layers": 4}  # 2 M parameters
HEADS = {"num_attention_heads": 6, "num_key_value_heads": 3}


def shipped_text() -> str:
    """Return the beginning of the text that comes with Gossamer, Shakespeare's works."""
    packed = (resources.files("gossamer") / "data/shakespeare.txt.xz").read_bytes()
    return lzma.decompress(packed).decode()[:CHARACTERS]


def make_tokenizer(text: str) -> PreTrainedTokenizerFast:
    """Return a byte-pair tokenizer for the text. It is the same on all workers."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=ENTRIES,
        special_tokens=["<end>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([text], trainer)
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>")


def make_model(tokenizer: PreTrainedTokenizerFast) -> LlamaForCausalLM:
    """Return a new model. Its weights may differ: all workers copy those of the first one."""
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        max_position_embeddings=TOKENS,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
        **SIZES,
        **HEADS,
    )
    return LlamaForCausalLM(config)


def make_data(text: str, tokenizer: PreTrainedTokenizerFast) -> tuple[list[Any], list[Any]]:
    """Return blocks to train on, and some that are held out: one in 100."""
    tokens = torch.tensor(tokenizer.encode(text))
    blocks = tokens[: len(tokens) // TOKENS * TOKENS].view(-1, TOKENS)
    examples = [{"input_ids": block, "labels": block} for block in blocks]
    return [e for i, e in enumerate(examples) if i % 100], examples[::100]


@torch.no_grad()
def held_out_loss(model: LlamaForCausalLM, held_out: list[Any]) -> float:
    """Return the mean loss in nats per token."""
    model.eval()
    tokens = torch.stack([example["input_ids"] for example in held_out])
    losses = [model(input_ids=part, labels=part).loss.item() for part in tokens.split(16)]
    return sum(losses) / len(losses)
