"""`gm.join` in the Trainers of other libraries.

Give a Trainer the whole dataset, its usual length and a callback:

    Trainer(model, args, train_dataset=data, callbacks=[GossamerCallback(gm.join())]).train()
    Trainer(max_epochs=3, callbacks=[LightningCallback(gm.join())]).fit(model, loader)

Neither callback needs the other's library. `gossamer start --attach` and `gossamer launch --attach`
add the first one to an unedited program.

Accelerate and Lightning Fabric need no callback: pass the results of `accelerator.prepare` or
`fabric.setup` to `gm.join` or `run.use`.

Each library has a folder, `hugging_face` and `lightning`; the modules beside them serve both.
"""

from gossamer.integrations.hugging_face.callback import GossamerCallback
from gossamer.integrations.lightning.callback import LightningCallback
from gossamer.program.trainer_run import TrainerRun

__all__ = ["GossamerCallback", "LightningCallback", "TrainerRun"]
