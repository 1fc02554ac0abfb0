"""Generates the API reference from the docstrings: ``python -m tests.python_sdk.reference``."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any, NamedTuple

import swarm
from tests.harness.paths import REPOSITORY

REFERENCE_FILE = REPOSITORY / "docs/python-api.md"
INTRODUCTION = """\
# Python API reference

<!-- Generated from the docstrings by tests/python_sdk/reference.py. -->

The [guide](python.md) explains how these work together.
"""
SECTION = re.compile(r"(?m)^(Args|Attributes|Returns|Yields|Raises|Example):\n")
SIGNATURE_WIDTH_MAX = 88


class Entry(NamedTuple):
    """A public function, class, method or property."""

    name: str
    value: Any

    @property
    def sections(self) -> dict[str, str]:
        """The parts of the docstring by their titles. That of the description is empty."""
        description, *rest = SECTION.split(inspect.cleandoc(self.value.__doc__ or ""))
        bodies = (textwrap.dedent(body).strip() for body in rest[1::2])
        return {"": description.strip(), **dict(zip(rest[::2], bodies, strict=True))}

    @property
    def signature(self) -> inspect.Signature | None:
        """``None`` for a property, and for a class that users do not instantiate."""
        is_class = inspect.isclass(self.value)
        if not callable(self.value) or (is_class and "Args" not in self.sections):
            return None
        signature = inspect.signature(self.value)
        parameters = [it for it in signature.parameters.values() if it.name != "self"]
        returns = signature.empty if is_class else signature.return_annotation
        return signature.replace(parameters=parameters, return_annotation=returns)


class Verbatim(str):
    """An annotation that a signature prints without quotes."""

    __repr__ = str.__str__


def entries() -> Iterator[Entry]:
    """Yield the functions, then the classes with their members, then the exceptions."""
    public = [Entry(name, getattr(swarm, name)) for name in swarm.__all__]
    for entry in sorted(
        public, key=lambda it: (is_error(it), inspect.isclass(it.value))
    ):
        yield entry
        members = vars(entry.value).items() if inspect.isclass(entry.value) else ()
        for name, member in members:
            if not name.startswith("_") and (
                callable(member) or type(member) is property
            ):
                yield Entry(f"{entry.name}.{name}", member)


def is_error(entry: Entry) -> bool:
    return inspect.isclass(entry.value) and issubclass(entry.value, BaseException)


def render() -> str:
    names = (entry.name for entry in entries() if "." not in entry.name)
    index = "\n".join(f"- [`swarm.{name}`](#{anchor(name)})" for name in names)
    blocks = [block for entry in entries() for block in render_entry(entry)]
    return "\n\n".join([INTRODUCTION.strip(), index, *blocks]) + "\n"


def anchor(name: str) -> str:
    # `Job` and `job` differ only by case, so the later heading gets a number.
    same = [it.name for it in entries() if it.name.lower() == name.lower()]
    return f"swarm{name.lower()}" + (f"-{same.index(name)}" if same.index(name) else "")


def render_entry(entry: Entry) -> Iterator[str]:
    yield f"### `{entry.name}`" if "." in entry.name else f"## `swarm.{entry.name}`"
    if signature := entry.signature:
        yield f"```python\n{render_signature(entry.name, signature)}\n```"
    for title, body in entry.sections.items():
        text = body.replace("``", "`")
        if title == "Example":
            yield f"```pycon\n{body}\n```"
        elif title in ("Args", "Attributes", "Raises"):
            yield f"**{title.replace('Args', 'Arguments')}**"
            yield re.sub(r"(?m)^(\S+): ", r"- `\1`: ", text).replace("\n    ", "\n  ")
        else:
            yield f"**{title}:** {text}" if title else text


def render_signature(name: str, signature: inspect.Signature) -> str:
    parameters = [
        parameter.replace(annotation=Verbatim(parameter.annotation))
        for parameter in signature.parameters.values()
    ]
    arguments = str(inspect.Signature(parameters))
    has_result = signature.return_annotation is not signature.empty
    result = f" -> {signature.return_annotation}" if has_result else ""
    if len(name + arguments + result) > SIGNATURE_WIDTH_MAX:
        # Break at the commas that are not inside brackets.
        lines = re.split(r", (?=\*|/|\w+: )", arguments[1:-1])
        arguments = "(\n" + "".join(f"    {line},\n" for line in lines) + ")"
    return name + arguments + result


if __name__ == "__main__":
    REFERENCE_FILE.write_text(render())
