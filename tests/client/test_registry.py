"""The options of ``@ff.handler`` are declared once, in ``HandlerOptions``."""

import inspect

import pytest

from flowfabric import FlowFabric, HandlerOptions, sync


def greet() -> None:
    pass


@pytest.fixture(params=[FlowFabric, sync.FlowFabric], ids=["async", "sync"])
def ff(request):
    return request.param("memory://")


def test_the_signature_lists_every_option_with_its_default(ff) -> None:
    function, *options = inspect.signature(ff.handler).parameters.values()
    assert function.kind is inspect.Parameter.POSITIONAL_ONLY
    assert [option.name for option in options] == list(HandlerOptions.__annotations__)
    assert {option.kind for option in options} == {inspect.Parameter.KEYWORD_ONLY}
    assert {option.name: option.default for option in options if option.default is not None} == {
        "lane": "default",
        "priority": 0,
        "retry_on": (),
        "give_up_on": (),
        "capabilities": (),
        "budgets": (),
        "process": False,
    }


def test_every_option_is_accepted(ff) -> None:
    _, *options = inspect.signature(ff.handler).parameters.values()
    handler = ff.handler(**{option.name: option.default for option in options})(greet)
    assert (handler.kind, handler.lane, handler.priority, handler.policy) == ("greet", "default", 0, None)


@pytest.mark.parametrize("option", ["retry", "function"])
def test_an_unknown_option_is_refused_and_nothing_is_registered(ff, option) -> None:
    with pytest.raises(TypeError, match=f"there is no option '{option}'"):
        ff.handler(greet, **{option: 3})
    assert ff.handlers == {}
