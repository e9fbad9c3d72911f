"""Build experiments from YAML files and command-line options with jsonargparse."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml
from jsonargparse import ArgumentError, ArgumentParser, DefaultHelpFormatter, Namespace

# The registries, so that their classes can be named without a path.
from .. import methods as methods
from .. import optim as optim
from .. import problems as problems
from ..cluster.catalogue import preset_config
from ..util import yaml12
from ..util.userfile import found_again, is_reference, reference_to
from .experiment import DEFAULT_SAMPLES, Experiment, OptimizerClass
from .optimizer_function import take_function
from .options import CLASSES, spelled_out, value_of
from .serialization import Unwritable, in_order, key_of, scalar

Config = dict[str, Any]

DEFAULTS: Config = {
    "problem": {"class_path": "offbeat.problems.Digits"},
    "optimizer": {"class_path": "torch.optim.SGD", "init_args": {"lr": 0.1}},
}
COMMAND_KEYS = (
    *("out", "plots", "log", "workers"),
    *("join", "slots", "secret", "tls", "patience", "nodes", "rsh", "checkpoint", "resume"),
)
"""What `--print_config` prints of the command; a config file describes an experiment only."""


def experiment_parser(
    prog: str,
    purpose: str = "",
    formatter_class: type[DefaultHelpFormatter] = DefaultHelpFormatter,
    skip: Iterable[str] = (),
) -> ArgumentParser:
    """Return a parser with `--config`, `--workers` and an option for each experiment field."""
    parser = ArgumentParser(
        prog=prog,
        exit_on_error=False,
        allow_abbrev=False,
        formatter_class=formatter_class,
        description=f"{purpose} By default, the problem is Digits, the optimizer is SGD with "
        f"learning rate 0.1, and the budget is {DEFAULT_SAMPLES:,} samples. Specify a class as "
        "`AsyncSGD`, `package.module.Name` or `my_file.py:Name`, and its settings with "
        "options such as `--method.servers 2`.",
    )
    parser.add_argument(
        "--config",
        action="config",
        help="YAML file of experiment settings. Repeat to merge several files.",
    )
    parser.add_argument(
        "--workers", type=int | None, help="Number of workers; short for --cluster.workers."
    )
    parser.add_class_arguments(Experiment, None, skip=set(skip))
    for action in parser._actions:
        # `parse` gives them their defaults.
        if action.dest in DEFAULTS:
            action.required = False
        if action.dest == "cluster":
            action.help = "A preset from `offbeat clusters`, or a YAML file of cluster settings."
    return parser


def parse(
    parser: ArgumentParser,
    options: Sequence[str],
    defaults: Mapping[str, Any] = DEFAULTS,
    ignored: Iterable[str] = (),
) -> Namespace:
    """Parse options, which override config files, which override `defaults`.

    Selecting another class or cluster preset resets its settings: `--optimizer Adam` does not
    inherit the learning rate that a file sets for SGD. Keys in `ignored` are dropped from files.
    """
    config: Config = dict(defaults)
    rest: list[str] = []
    waiting = iter(options)
    for option in waiting:
        key, equals, value = option.partition("=")
        if key == "--config":
            path = value if equals else next(waiting, None)
            if path is None:
                raise ValueError("--config needs the path of a YAML file")
            # Settings that no file holds on this machine come as the text itself.
            given = path.startswith("{")
            config = merged(config, config_of(path, "text") if given else read_config(Path(path)))
        else:
            rest.append(option)
    named, rest = _cluster_named(spelled_out(rest))
    cluster: Any = config.get("cluster", {}) if named is None else named
    config["cluster"] = {"preset": cluster} if isinstance(cluster, str) else cluster
    for key in ("cluster", "budget"):
        part = config.get(key, {})
        if not isinstance(part, dict):
            raise ValueError(f"{key} must be a mapping of its settings, not {part!r}")
    _require_budget_mapping(value_of("--budget", rest))
    for key in (*COMMAND_KEYS, *ignored):
        config.pop(key, None)
    cluster = _cluster(config["cluster"], value_of("--cluster.workers", rest))
    _forget_others(cluster, ("compute",), "--cluster.", rest)
    config["cluster"] = cluster
    _forget_others(config, CLASSES, "--", rest, defaults)
    budget = ("--budget", "--budget.samples", "--budget.epochs", "--budget.seconds")
    given = any(option.partition("=")[0] in budget for option in rest)
    limits: Mapping[str, Any] = config.get("budget") or {}
    if not given and all(limits.get(name) is None for name in ("samples", "epochs", "seconds")):
        config["budget"] = {**limits, "samples": DEFAULT_SAMPLES}
    function, rest = take_function(config.get("optimizer"), rest)
    if function is not None:
        config["optimizer"] = DEFAULTS["optimizer"]
    parsed = parser.parse_args(["--config", yaml12.dump(config), *rest])
    if function is not None:
        parsed.optimizer = function
    for key in DEFAULTS:
        if parsed[key] is None:
            raise ValueError(f"{key} is null; specify a class, or omit it to use the default")
    return parsed


def build(parser: ArgumentParser, parsed: Namespace, **given: Any) -> Experiment:
    """Build an experiment from parsed options; `given` supplies fields the parser skips."""
    others = parsed.clone()
    others.pop("optimizer")
    fields = parser.instantiate(others)
    names = inspect.signature(Experiment).parameters
    values = {name: fields[name] for name in names if name in fields} | given
    values["optimizer"] = _optimizer(parsed.optimizer)
    problem = parsed.problem
    if not isinstance(values["problem"], problems.Problem):
        made = f"{_last(problem.class_path)} returned {values['problem']!r}"
        raise ValueError(f"problem: {made}, which is not a Problem")
    if not (isinstance(problem, Namespace) and isinstance(_imported(problem.class_path), type)):
        # Made by a function, or by the file itself: its fields do not say how to make it again.
        object.__setattr__(values["problem"], "made_by", _written(problem))
    return Experiment(**values)


def load_experiment(path: Path | str) -> Experiment:
    """Load an experiment from a YAML file, such as a run's experiment.yaml.

    Raises:
        ValueError: If the file is missing or invalid.
    """
    parser = experiment_parser("offbeat")
    try:
        return build(parser, parse(parser, ["--config", str(path)]))
    except ArgumentError as error:
        reason = str(error).strip().rpartition("\n")[2].strip()
        if _class_name(read_config(Path(path)).get("problem")) == problems.Supervised.__name__:
            reason = (
                "its problem was built in Python from tensors that were not saved; use "
                "`--problem my_file.py:my_function` to make it reloadable"
            )
        raise ValueError(f"{path} is not a valid experiment: {reason}") from error


def read_config(path: Path) -> Config:
    """Read a YAML config file and import references such as `my_file.py:MyMethod`.

    Raises:
        ValueError: If the file cannot be read or parsed.
    """
    try:
        text = path.read_text(encoding="utf-8")
    except FileNotFoundError:
        raise ValueError(f"config file {path} does not exist") from None
    except IsADirectoryError:
        own = path / "experiment.yaml"
        hint = f"; did you mean {own}?" if own.exists() else ""
        raise ValueError(f"config file {path} is a directory{hint}") from None
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise ValueError(f"cannot read config file {path}: {reason}") from error
    return config_of(text, f"file {path}")


def config_of(text: str, name: str) -> Config:
    """The same of YAML that is there already; errors call it by `name`."""
    try:
        content: Any = yaml12.load(text)
    except (yaml.YAMLError, ValueError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f", line {mark.line + 1}" if mark is not None else ""
        problem = getattr(error, "problem", None) or str(error).partition("\n")[0]
        raise ValueError(f"config {name}{where} is not valid YAML: {problem}") from error
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise ValueError(f"config {name} must be a mapping, with lines such as `seed: 1`")
    try:
        return _imported_in(content)
    except RecursionError:
        raise ValueError(f"config {name} contains a circular reference") from None


def merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> Config:
    """`above` over `below`, key by key; a class with its settings gives way to another class.

    Settings without a class are those of the class that is there.
    """
    result = dict(below)
    for key, value in above.items():
        old = result.get(key)
        if key == "cluster" and isinstance(old, str) and isinstance(value, dict):
            old = {"preset": old}
        named = key == "cluster" and isinstance(value, dict) and "preset" in value
        if isinstance(old, dict) and isinstance(value, dict) and not named:
            if _class_name(old) is not None and _class_name(value) is None:
                value = {
                    "class_path": old["class_path"],
                    "init_args": value.get("init_args", value),
                }
            same = _class_name(old) == _class_name(value)
            result[key] = merged(old, value) if same else value
        else:
            result[key] = value
    return result


def _optimizer(parsed: Namespace) -> OptimizerClass:
    """A plain partial: jsonargparse's own can be neither pickled nor written."""
    made = _imported(parsed.class_path)
    settings = parsed.get("init_args") or Namespace()
    defaults = {n: p.default for n, p in inspect.signature(made).parameters.items()}
    chosen = {
        key: value
        for key, value in settings.as_dict().items()
        if key == "lr" or key not in defaults or defaults[key] != value
    }
    return functools.partial(made, **chosen)


def _imported(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(__import__(module, fromlist=[name]), name)


def _imported_in(config: Any) -> Any:
    if isinstance(config, dict):
        return {key: _imported_in(value) for key, value in config.items()}
    if isinstance(config, list):
        return [_imported_in(value) for value in config]
    if isinstance(config, str) and is_reference(config):
        return found_again(config)
    return config


def _written(parsed: Any) -> Any:
    """What a config file says of something that was parsed.

    Settings that no file can say are left out: they are there by default, for whatever an option
    said was a text.

    Raises:
        Unwritable: it is such a setting.
    """
    if isinstance(parsed, Namespace):
        result: Config = {}
        for key, value in vars(parsed).items():
            with suppress(Unwritable):
                result[key] = _written(value)
        return result
    if isinstance(parsed, Mapping):
        return {key_of(key): _written(value) for key, value in parsed.items()}
    if isinstance(parsed, set | frozenset):
        parsed = in_order(parsed)
    if isinstance(parsed, list | tuple):
        return [_written(value) for value in parsed]
    return _referenced_in(scalar(parsed))


def _referenced_in(config: Any) -> Any:
    """The inverse of `_imported_in`: names in the user's files with these files."""
    if isinstance(config, dict):
        return {key: _referenced_in(value) for key, value in config.items()}
    if isinstance(config, list):
        return [_referenced_in(value) for value in config]
    if isinstance(config, str):
        module, _, name = config.rpartition(".")
        if hasattr(sys.modules.get(module), name):
            return reference_to(module, name)
    return config


def _require_budget_mapping(given: str | None) -> None:
    """Refuse `--budget 300`; a mapping or a file that holds one is left to the parser."""
    if given is None or given.lstrip().startswith("{") or Path(given).is_file():
        return
    samples = given if given.isdecimal() else DEFAULT_SAMPLES
    raise ValueError(
        f"budget must be a mapping of its settings, not {given}; for example "
        f"--budget.samples {samples}"
    )


def _cluster_named(options: Sequence[str]) -> tuple[str | None, list[str]]:
    """The preset that `--cluster NAME` names, and the options without it.

    A mapping, or a file that holds one, is left in the options.
    """
    named = value_of("--cluster", options)
    if named is None or named.lstrip().startswith("{") or Path(named).is_file():
        return None, list(options)
    rest: list[str] = []
    waiting = iter(options)
    for option in waiting:
        if option == "--cluster":
            next(waiting, None)
        elif not option.startswith("--cluster="):
            rest.append(option)
    return named, rest


def _cluster(config: Mapping[str, Any], workers: str | None) -> Config:
    """A cluster's settings, over those of the preset that it names.

    `workers` is that option's value, where it is given. With fewer workers than the preset's own
    what the preset says of the others is left out.
    """
    own = {key: value for key, value in config.items() if key != "preset"}
    if "preset" not in config:
        return own
    count = own.get("workers")
    if workers is not None and workers.isdecimal():
        count = int(workers)
    known = count if isinstance(count, int) and count > 0 else None
    return merged(preset_config(str(config["preset"]), known), own)


def _forget_others(
    config: Config,
    keys: Iterable[str],
    prefix: str,
    options: Sequence[str],
    defaults: Mapping[str, Any] | None = None,
) -> None:
    """Drop the settings of classes in whose place the options name others, maybe the default."""
    for key in keys:
        named = value_of(f"{prefix}{key}", options)
        if named is not None and key in config and _class_name(config[key]) != _last(named):
            del config[key]
            if defaults and _class_name(defaults.get(key)) == _last(named):
                config[key] = defaults[key]


def _class_name(value: Any) -> str | None:
    if isinstance(value, str):
        return _last(value)
    path = value.get("class_path") if isinstance(value, dict) else None
    return None if path is None else _last(path)


def _last(path: str) -> str:
    return path.rpartition(".")[2]


__all__ = ["build", "experiment_parser", "load_experiment", "parse", "read_config"]
