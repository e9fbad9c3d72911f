"""PyTorch optimizers with layer-wise learning rates or delayed gradients.

They work in any training loop and do not depend on the rest of offbeat. On the command line, select
them like those in torch.optim: `--optimizer LAMB --optimizer.lr 0.01`.

In your own loop, use PyTorch's schedulers, such as a `LinearLR` warm-up and `PolynomialLR` chained
with `SequentialLR`. The schedules in `offbeat.schedule`, which count samples, also work:

    LambdaLR(optimizer, lambda step: XuSchedule(decay=1e-4).factor(step * batch_size))

Start with `lars.py`.
"""

from .averaging import polyak as polyak
from .combined import Combined as Combined
from .delayed import Delayed as Delayed
from .delayed import NormalDelay as NormalDelay
from .groups import without_decay as without_decay
from .lamb import LAMB as LAMB
from .lars import LARS as LARS
from .muon import float32_muon_adamw as float32_muon_adamw
from .muon import muon_adamw as muon_adamw
from .normalized_momentum_lars import NormalizedMomentumLARS as NormalizedMomentumLARS
from .scaling import linear_scaling as linear_scaling
from .scaling import square_root_scaling as square_root_scaling
from .sharing import shareable as shareable
