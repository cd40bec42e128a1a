"""Prints the public interface of the `holdfast` package on the path, one item per line."""

import inspect
from collections.abc import Callable, Iterator

import holdfast


def of_function(name: str, function: Callable[..., object]) -> Iterator[str]:
    parameters = inspect.signature(function).parameters.values()
    yield f"{name} requires {[p.name for p in parameters if p.default is p.empty]}"
    for position, parameter in enumerate(parameters):
        yield f"{name} takes {parameter.replace(annotation=parameter.empty)}"
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{name} takes {parameter.name} at position {position}"


def of_item(name: str, item: object) -> Iterator[str]:
    yield name
    if inspect.isfunction(item):
        yield from of_function(name, item)
    elif inspect.isclass(item):
        yield from (f"{name} is a {base.__name__}" for base in item.__mro__ if is_public(base))
        # Programs construct only values and errors. The SDK creates its handles itself.
        is_constructed = hasattr(item, "__dataclass_fields__") or issubclass(item, Exception)
        for member, value in inspect.getmembers(item):
            is_protocol = member.startswith("__") and inspect.isfunction(value)
            if member == "__init__" and not is_constructed:
                continue
            if is_protocol or not member.startswith("_"):
                yield from of_item(f"{name}.{member}", value)


def is_public(kind: type) -> bool:
    return kind.__name__ in holdfast.__all__ or not kind.__module__.startswith("holdfast")


if __name__ == "__main__":
    for exported in holdfast.__all__:
        print(*of_item(exported, getattr(holdfast, exported)), sep="\n")
