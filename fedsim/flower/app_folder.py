"""The folder of a Flower app: its two components, and its configuration."""

from __future__ import annotations

import re
import tomllib
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedsim.components.code_folder import PROJECT, python_files, sha256_of_code
from fedsim.errors import FedsimWarning, InputError, did_you_mean, few, quoted

COMPONENTS = ("serverapp", "clientapp")
ALLOWED_TYPE_DESCRIPTIONS = {bool: "true or false", int: "a whole number", float: "a number", str: "a text"}


@dataclass(frozen=True)
class AppFolder:
    """A Flower app.

    Attributes:
        path: the folder with `pyproject.toml`.
        name: name of the project.
        components: the objects `serverapp` and `clientapp`, as `module:name`.
        config: the configuration of a run with dotted keys, as the app reads it from `context.run_config`.
        clients: number of clients that the project file gives for Flower's own simulation, or None.
        node_config: further entries of `context.node_config`. In texts, `{node}` is the number of the client.
    """

    path: Path
    name: str
    components: Mapping[str, str]
    config: Mapping[str, bool | int | float | str] = field(default_factory=dict)
    clients: int | None = None
    node_config: Mapping[str, bool | int | float | str] = field(default_factory=dict)

    @property
    def packages(self) -> frozenset[str]:
        """Names of the modules and packages at the top of the app."""
        names = {file.relative_to(self.path).parts[0].removesuffix(".py") for file in python_files(self.path)}
        for component in self.components.values():
            module, _, _object_name = component.partition(":")
            names.add(module.partition(".")[0])
        return frozenset(names)

    def fingerprint(self) -> str:
        """Return the SHA-256 of the app's Python files and of its `pyproject.toml`."""
        return sha256_of_code(self.path)

    def advice(self, error: str) -> str:
        """Return advice for errors about a missing package, file or data set, and an empty text for others.

        The advice begins with ". ", so that it can be appended to the error.

        Args:
            error: type and message of the exception.
        """
        # For example: ImportError: cannot import name 'Grid' from 'flwr.server'
        lacks_flwr_name = re.match(r"(ModuleNotFound|Import|Attribute)Error: .*(named|from|module) 'flwr\b", error)
        if lacks_flwr_name:
            return f". The installed flwr lacks this name. Install the oldest flwr that {self.path / PROJECT} allows"
        if error.startswith("ModuleNotFoundError: "):
            return f". Install the dependencies that {self.path / PROJECT} lists"
        if self._contains_file_that_was_not_found(error):
            return f". The app uses relative paths. Start fedsim in {self.path}"
        is_about_hugging_face_hub = " on the Hub" in error
        if is_about_hugging_face_hub:
            return ". Without a network, save the data set in a folder of the same name"
        return ""

    def _contains_file_that_was_not_found(self, error: str) -> bool:
        """Return whether `error` is a `FileNotFoundError` for a path that does exist relative to the app's folder.

        The error's text ends in the quoted path, as in `FileNotFoundError: ...: 'data.csv'`.
        """
        quoted_path = re.search(r"'([^']+)'$", error)
        if quoted_path is None or not error.startswith("FileNotFoundError: "):
            return False
        return (self.path / quoted_path.group(1)).exists()


def read(path: Path, changes: Mapping[str, Any]) -> AppFolder:
    """Return the app in a folder. `changes` replace values of its configuration, as nested or dotted keys.

    Raises:
        InputError: the folder contains no app, or a change does not fit the app's configuration.
    """
    file = path / PROJECT
    if not path.is_dir():
        raise InputError(f"problem.app: there is no folder {path}. Give the folder of a Flower app")
    if not file.is_file():
        raise InputError(f"problem.app: {path} has no {PROJECT}. Give the folder of a Flower app")
    content = read_toml(file, "problem.app")
    flower = content.get("tool", {}).get("flwr", {})
    app = flower.get("app", {})
    components = app.get("components", {})
    # A component is defined as "module:name".
    missing = [name for name in COMPONENTS if ":" not in str(components.get(name))]
    if missing:
        raise InputError(
            f"problem.app: {file} does not define {' and '.join(missing)} in [tool.flwr.app.components]. Give the "
            "folder of a Flower app. Scripts that call start_simulation must be converted to an app first"
        )
    config = _with_changes(defaults=flat(app.get("config", {})), changes=flat(changes))
    name = content.get("project", {}).get("name", path.resolve().name)
    return AppFolder(path.resolve(), name, components, config, clients=_default_clients(flower.get("federations", {})))


def _default_clients(federations: Mapping[str, Any]) -> int | None:
    """Return the number of clients that the project file sets for Flower's own simulation, or None.

    `federations` is the table `[tool.flwr.federations]`. It has named setups, and its key `default` selects one.
    """
    default_name = federations.get("default")
    clients = flat(federations).get(f"{default_name}.options.num-supernodes")
    return clients if type(clients) is int else None


def read_toml(file: Path, key: str) -> dict[str, Any]:
    """Return the content of a TOML file. Errors begin with `key`."""
    try:
        return tomllib.loads(file.read_text(encoding="utf-8"))
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise InputError(f"{key}: {file} is not valid TOML ({error}). Correct this file") from error
    except OSError as error:
        raise InputError(f"{key}: {file} cannot be read ({error.strerror}). Give an existing file") from error


def _with_changes(defaults: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the default configuration with changed values. Refuse a key that the defaults lack.

    As in Flower, a value may have another type than its default. An unexpected type only causes a warning.
    """
    config = dict(defaults)
    for key, value in changes.items():
        if key not in config:
            known = f"It has {few(sorted(config))}" if config else "It has no configuration"
            raise InputError(f"problem.config.{key}: the app has no such key{did_you_mean(key, config)}. {known}")
        config[key] = _checked_value(key, value, default_type=type(config[key]))
    return config


def _checked_value(key: str, value: Any, default_type: type) -> Any:
    """Return a new value of the configuration. Refuse a type that Flower lacks, and warn of an unexpected one."""
    if default_type is float and type(value) is int:
        return float(value)
    is_float_for_int = default_type is int and type(value) is float  # Both are numbers, so there is no warning.
    if type(value) is default_type or is_float_for_int:
        return value
    expected = ALLOWED_TYPE_DESCRIPTIONS.get(default_type, default_type.__name__)
    is_flower_type = type(value) in ALLOWED_TYPE_DESCRIPTIONS
    if not is_flower_type:
        raise InputError(f"problem.config.{key}: got {quoted(value)}. Use {expected}")
    warnings.warn(
        f"problem.config.{key}: got {quoted(value)}, but the default is {expected}", FedsimWarning, stacklevel=3
    )
    return value


def flat(section: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested sections as one dictionary with dotted keys, as Flower does."""
    dotted: dict[str, Any] = {}
    for key, value in section.items():
        if isinstance(value, Mapping):
            dotted |= flat(value, f"{prefix}{key}.")
        else:
            dotted |= {f"{prefix}{key}": value}
    return dotted
