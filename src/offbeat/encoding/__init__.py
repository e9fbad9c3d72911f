"""Serialization of Python values without pickle, for checkpoints and state transfers.

The format is a safetensors file. Each tensor is named by its path in the value. Everything else is
stored in the metadata as JSON, where the first key of an object gives its type:

    {"tuple": [...]}  {"tensor": "states.Slow.start"}  {"dataclass": "module:Name", "fields": {...}}

Decoding imports only offbeat's own modules, and calls nothing named by the data. Dataclasses, enums
and named tuples are looked up in imported modules, and restored without calling their constructors.

Start with `write.py`.
"""

from .form import EncodingError as EncodingError
from .form import type_name as type_name
from .read import check_types as check_types
from .read import decode as decode
from .read import decode_apart as decode_apart
from .write import encode as encode
from .write import encode_apart as encode_apart
from .write import encode_spooled as encode_spooled
