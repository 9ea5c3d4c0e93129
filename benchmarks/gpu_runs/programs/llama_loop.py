"""A loop with a Llama, for any method: it also serves those that make their own steps."""

import time
from functools import partial

import torch
from chains import chains
from llama import argument_parser, build_llama
from marks import mark, mark_start, mark_trained
from shapes import SHAPES

import gossamer as gm


def main() -> None:
    parser = argument_parser()
    parser.add_argument("--sgd", action="store_true", help="in place of AdamW")
    given = parser.parse_args()
    model = build_llama(given.shape, given.device, torch.float32)
    build_optimizer = torch.optim.SGD if given.sgd else partial(torch.optim.AdamW, fused=True)
    optimizer = build_optimizer(model.parameters(), given.learning_rate)
    mark_start(model, given.device)

    def backward(batch: torch.Tensor) -> torch.Tensor:
        optimizer.zero_grad()
        with torch.autocast(given.device, torch.bfloat16, enabled=given.device == "cuda"):
            loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        return loss

    # Two sites' checkpoints on one disk would hide what a round costs.
    run = gm.join(model=model, optimizer=optimizer, checkpoint_every=0)
    vocabulary = SHAPES[given.shape].vocabulary
    batches = chains(given.steps * given.batch, given.length, vocabulary, seed=1 + run.worker)
    batches = batches.to(given.device).split(given.batch)
    for step in run.steps(given.steps):
        closure = partial(backward, batches[step % len(batches)])
        run.step(closure if run.method.makes_own_steps else optimizer.step(closure))
        if given.device == "cuda":
            torch.cuda.current_stream().synchronize()  # or a mark would show only the queueing
        time.sleep(given.pace)
        mark("step")
    mark_trained(given.device)


if __name__ == "__main__":
    main()
