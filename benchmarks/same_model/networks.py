"""The networks of the benchmark: the layers of pretrained models, and small new ones.

None has dropout, so that a run depends only on its first weights and its batches.
"""

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional


def attend(query: Tensor, key: Tensor, value: Tensor, heads: int, mask: Tensor | None) -> Tensor:
    """Return the attention of [batch, tokens, width] tensors; causal if there is no mask."""
    query, key, value = (x.unflatten(-1, (heads, -1)).transpose(1, 2) for x in (query, key, value))
    mixed = functional.scaled_dot_product_attention(query, key, value, mask, is_causal=mask is None)
    return mixed.transpose(1, 2).flatten(2)


class Classifier(nn.Module):
    """A BERT's last layers and a new head, on the activations below them; padding is all zeros."""

    def __init__(self, bert: Any, layers: int, classes: int) -> None:
        super().__init__()
        self.heads = bert.config.num_attention_heads
        self.layers = copy.deepcopy(bert.encoder.layer[-layers:])
        self.head = nn.Linear(bert.config.hidden_size, classes)

    def forward(self, hidden: Tensor) -> Tensor:
        # The head reads only the first token, so the last layer need not compute the others.
        return self.head(self.encode(hidden, tokens=1)[:, 0])

    def encode(self, hidden: Tensor, tokens: int | None = None) -> Tensor:
        """Return the last layer's outputs for the first `tokens` tokens, or for all."""
        mask = hidden[:, None, None, :, 0] != 0
        for layer in self.layers:
            wanted = hidden[:, :tokens].contiguous() if layer is self.layers[-1] else hidden
            maps = layer.attention.self
            key, value = maps.key(hidden), maps.value(hidden)
            mixed = attend(maps.query(wanted), key, value, self.heads, mask)
            hidden = layer.attention.output(mixed, wanted)
            hidden = layer.output(layer.intermediate(hidden), hidden)
        return hidden


class Decoder(nn.Module):
    """A GPT-NeoX's last layers, on the activations below them, with the logits of `tokens`."""

    def __init__(self, neox: Any, layers: int, tokens: Tensor, length: int) -> None:
        super().__init__()
        body = neox.gpt_neox
        self.layers = copy.deepcopy(body.layers[-layers:])
        self.norm = copy.deepcopy(body.final_layer_norm)
        rows = neox.get_output_embeddings().weight.detach()[tokens]
        self.head = nn.Parameter(rows, requires_grad=False)
        self.rotation = body.rotary_emb(rows, torch.arange(length)[None])
        self.mask = torch.full((1, 1, length, length), -torch.inf).triu(1)

    def forward(self, hidden: Tensor) -> Tensor:
        mask, *rotation = (table.to(hidden.dtype) for table in (self.mask, *self.rotation))
        for layer in self.layers:
            output = layer(hidden, attention_mask=mask, position_embeddings=rotation)
            hidden = output[0] if isinstance(output, tuple) else output
        return functional.linear(self.norm(hidden), self.head)


class LoRA(nn.Module):
    """A linear layer plus an adapter of rank 8 with alpha = 16, which starts at zero."""

    def __init__(self, base: nn.Linear) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, 8, bias=False)
        self.up = nn.Linear(8, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, hidden: Tensor) -> Tensor:
        return torch.add(self.base(hidden), self.up(self.down(hidden)), alpha=2)


def add_adapters(network: nn.Module, *names: str) -> None:
    """Freeze a network, and give an adapter to each linear layer that has one of the names."""
    network.requires_grad_(False)
    for parent in list(network.modules()):
        for name in names:
            if hasattr(parent, name):
                setattr(parent, name, LoRA(getattr(parent, name)))


class Block(nn.Module):
    """A causal transformer layer with two heads."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.before = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width, bias=False))
        self.after = nn.Linear(width, width, bias=False)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 3 * width, bias=False),
            nn.ReLU(),
            nn.Linear(3 * width, width, bias=False),
        )

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.before(hidden).chunk(3, dim=-1)
        hidden = hidden + self.after(attend(query, key, value, 2, None))
        return hidden + self.mlp(hidden)


class Transformer(nn.Module):
    """A causal language model."""

    def __init__(self, vocabulary: int, width: int, layers: int, length: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(length, width)
        for table in self.tokens, self.positions:
            nn.init.normal_(table.weight, std=0.1)
        self.layers = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, vocabulary))

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.layers(self.tokens(tokens) + self.positions.weight))


class TiedConvolution(nn.Module):
    """A language model of one causal convolution, whose embedding is also its head."""

    def __init__(self, vocabulary: int, width: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        nn.init.normal_(self.tokens.weight, std=0.02)
        self.mix = nn.Sequential(nn.ZeroPad1d((2, 0)), nn.Conv1d(width, width, 3), nn.GELU())
        self.after = nn.Sequential(nn.Linear(width, width), nn.LayerNorm(width))

    def forward(self, tokens: Tensor) -> Tensor:
        mixed = self.mix(self.tokens(tokens).mT).mT
        return functional.linear(self.after(mixed), self.tokens.weight)


def with_trained_vocabulary(neox: Any, tokens: Tensor, length: int) -> nn.Module:
    """Return a GPT-NeoX for these tokens that trains adapters, its embedding and its head."""
    decoder = Decoder(neox, neox.config.num_hidden_layers, tokens, length)
    add_adapters(decoder, "query_key_value")
    decoder.head.requires_grad_(True)
    rows = neox.get_input_embeddings().weight.detach()[tokens]
    return nn.Sequential(nn.Embedding.from_pretrained(rows, freeze=False), decoder)


def perceptron(width: int, layers: int) -> nn.Module:
    """Return linear layers of one width, with a tanh between each two."""
    hidden = [part for _ in range(layers - 1) for part in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(*hidden, nn.Linear(width, width))


def cnn() -> nn.Module:
    """Return a convolution and two dense layers, for 14 x 14 grey pixels in ten classes."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 4, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(576, 192),
        nn.ReLU(),
        nn.Linear(192, 10),
    )


class Gans(nn.Module):
    """Independent generators of points in a plane, each with a discriminator.

    One GAN's result is mostly chance, so the benchmark takes the mean of many.
    """

    def __init__(self, count: int, noise: int, width: int) -> None:
        super().__init__()
        self.generators = _perceptrons(count, noise, width, 2)
        self.discriminators = _perceptrons(count, 2, width, 1)

    def forward(self, noise: Tensor) -> Tensor:
        return _outputs(list(self.generators), noise)

    def loss(self, noise: Tensor, real: Tensor) -> Tensor:
        """Return a sum that gives each of the two players the gradient of its own loss."""
        made, judges = self(noise), list(self.discriminators)
        fixed = [weight.detach() for weight in judges]
        right = _outputs(judges, real), -_outputs(judges, made.detach()), _outputs(fixed, made)
        return -functional.logsigmoid(torch.stack(right)).mean()


def _perceptrons(count: int, inputs: int, width: int, outputs: int) -> nn.ParameterList:
    """Return the weights of networks with one hidden layer; a matrix's last row is the bias."""
    shapes = (count, inputs + 1, width), (count, width + 1, outputs)
    return nn.ParameterList((2 * torch.rand(shape) - 1) / shape[1] ** 0.5 for shape in shapes)


def _outputs(weights: list[Tensor], inputs: Tensor) -> Tensor:
    first, second = weights
    hidden = functional.leaky_relu(inputs @ first[:, :-1] + first[:, -1:], 0.2)
    return hidden @ second[:, :-1] + second[:, -1:]
