"""Compressors for gradients and parameters.

Compressors are stateless and can be constructed, compared, printed and tested without a runtime. A
compressed vector is a message, so its transfer time depends on the compressed size.

Start with `compressor.py`.
"""

from __future__ import annotations

from .block_top_k import BlockTopK as BlockTopK
from .compressor import Compressed as Compressed
from .compressor import Compressor as Compressor
from .e3m0 import E3M0 as E3M0
from .half import Half as Half
from .identity import Identity as Identity
from .qsgd import QSGD as QSGD
from .random_k import RandomK as RandomK
from .sign import Sign as Sign
from .timed import compress as compress
from .timed import decompress as decompress
from .top_k import TopK as TopK
