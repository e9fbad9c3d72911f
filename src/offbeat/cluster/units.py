"""Parse quantities with units, such as `10Gbit/s`, `50ms`, `25MiB` and `1.3B`."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from ..util.numeric import without_tensor

# Fields of these types accept text, but hold a number after construction. The config parser sees
# the types that are accepted, and the type checker lets code use the fields as numbers.
if TYPE_CHECKING:
    type Quantity = float | Any
    type Count = int | Any
else:
    Quantity = float | str
    Count = int | float | str

Units = Mapping[str, Decimal | int]
"""Maps each unit to its size in the base unit, such as seconds or bytes."""

# Group 1 is the number, and group 2 is the optional unit.
_QUANTITY = re.compile(r"([+-]?(?:\d+(?:_\d+)*\.?\d*|\.\d+)(?:[eE][+-]?\d{1,3})?)\s*([^\d\s.,].*)?")
_SI_PREFIXES = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}
_PREFIXES = _SI_PREFIXES | {"Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
_SECONDS: Units = {
    "ns": Decimal("1e-9"),
    **dict.fromkeys(("us", "\N{MICRO SIGN}s", "\N{GREEK SMALL LETTER MU}s"), Decimal("1e-6")),
    "ms": Decimal("1e-3"),
    "s": 1,
    "min": 60,
    "h": 3600,
}
_BYTES: Units = {f"{prefix}B": factor for prefix, factor in _PREFIXES.items()}
_BANDWIDTHS: Units = {
    **{f"{unit}/s": factor for unit, factor in _BYTES.items()},
    **{
        f"{prefix}{unit}": Decimal(factor) / 8
        for prefix, factor in _PREFIXES.items()
        for unit in ("bit/s", "bps")
    },
}
_COUNTS: Units = {"k": 10**3, "K": 10**3, "M": 10**6, "B": 10**9, "b": 10**9, "T": 10**12}


def parse_seconds(value: float | str, what: str) -> float:
    """Convert a duration such as `50ms` to seconds. Errors name the setting `what`."""
    return _parse(value, what, _SECONDS, "seconds, or a duration such as 50us, 50ms, 2s or 5min")


def parse_bandwidth(value: float | str, what: str) -> float:
    """Convert a bandwidth such as `10Gbit/s` to bytes per second. Errors name `what`."""
    expected = "bytes per second, or a bandwidth such as 10Gbit/s or 125MB/s"
    return _parse(value, what, _BANDWIDTHS, expected)


def parse_bytes(value: float | str, what: str) -> int:
    """Convert a size such as `25MiB` to the nearest number of bytes. Errors name `what`."""
    size = _parse(value, what, _BYTES, "bytes, or a size such as 25MB or 25MiB")
    if not math.isfinite(size):
        raise ValueError(f"{what} is {value}; it must be finite")
    return round(size)


def parse_count(value: float | str, what: str) -> int:
    """Convert a count such as `1.3B` or `1e9` to an integer. Errors name the setting `what`."""
    count = _parse(value, what, _COUNTS, "a count such as 1e9, 125M or 1.3B")
    if not isinstance(count, int) and not float(count).is_integer():
        raise ValueError(f"{what} is {value}; it must be a whole number, such as 125M or 1.3B")
    return int(count)


def convert_fields(
    record: object, prefix: str, parse: Callable[[float | str, str], float], *names: str
) -> None:
    """Replace the named fields of a frozen dataclass by their parsed values, skipping None."""
    for name in names:
        if (value := getattr(record, name)) is not None:
            object.__setattr__(record, name, parse(value, f"{prefix}{name}"))


def _parse(value: float | str, what: str, units: Units, expected: str) -> float:
    """Multiply the number in `value` by its unit's factor. Numbers are returned unchanged."""
    if not isinstance(value, str):
        return without_tensor(value)
    if value.strip().lower() in ("inf", ".inf"):
        return math.inf
    match = _QUANTITY.fullmatch(value.strip())
    if match is None:
        raise ValueError(f"{what} is {value!r:.200}; expected {expected}")
    number, unit = match.groups()
    if unit is None:
        return float(number)
    if units is _BANDWIDTHS and (spelling := _standard_bandwidth(unit)) in units:
        unit = spelling
    if unit in units:
        # Decimal arithmetic makes `0.1ms` the same float as 1e-4.
        return float(Decimal(number) * units[unit])
    if meanings := _possible_units(unit, units):
        choices = " or ".join(f"{number}{meaning}" for meaning in meanings)
        raise ValueError(
            f"{what} is {value!r:.200}; the unit {unit!r} is ambiguous, so write {choices}"
        )
    raise ValueError(f"{what} is {value!r:.200}; unknown unit {unit!r}, expected {expected}")


def _standard_bandwidth(unit: str) -> str:
    """Convert a spelling of iperf or tc, such as Gbits/sec or gbit, to ours, here Gbit/s."""
    match = re.fullmatch(r"(?i)([kmgt]?)(i?)(?:(bit)s?|bytes?)(?:/s|/sec|/second|ps)?", unit)
    if match is None:
        return re.sub(r"/sec(ond)?$", "/s", unit)
    prefix, binary_marker, bits = match.groups()
    return f"{prefix.upper()}{binary_marker.lower()}{'bit' if bits else 'B'}/s"


def _possible_units(unit: str, units: Units) -> list[str]:
    """Return the supported units that an ambiguous one could mean, such as MB and MiB for M."""
    if units is _SECONDS:
        return ["ms", "min"] if unit.lower() == "m" else []
    match = re.fullmatch(r"([KMGT])(I?)B?(/S|/SEC|PS)?", unit.upper())
    if match is None:
        return []
    prefix, binary_marker, per_second = match.groups()
    if units is _BANDWIDTHS:
        prefix += binary_marker.lower()
        return [f"{prefix}bit/s", f"{prefix}B/s"]
    return [f"{prefix}B", f"{prefix}iB"] if units is _BYTES and not per_second else []


def format_seconds(seconds: float) -> str:
    """Return text such as "10 ms" or "1.50 s"."""
    return f"{seconds:.2f} s" if seconds > 0.999 else f"{1e3 * seconds:.3g} ms"


def format_bandwidth(bytes_per_second: float, digits: int = 3) -> str:
    """Return text such as "10 Mbit/s" or "2.5 Gbit/s"."""
    unit = "Gbit/s" if bytes_per_second >= _BANDWIDTHS["Gbit/s"] else "Mbit/s"
    return f"{bytes_per_second / float(_BANDWIDTHS[unit]):.{digits}g} {unit}"
