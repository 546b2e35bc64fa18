"""Each sync class has the methods of its async twin, with the same parameters."""

import inspect
from inspect import Parameter
from typing import Unpack, get_args, get_origin, get_type_hints

import pytest

import flowfabric
from flowfabric import SyncTask, Task, sync
from flowfabric.client import budgets, bulk, flows, runs, schedules
from flowfabric.client.sync import runs as sync_runs
from flowfabric.client.sync import schedules as sync_schedules

pytestmark = pytest.mark.slow

TWINS = {
    "Task": (Task, SyncTask),
    "FlowFabric": (flowfabric.FlowFabric, sync.FlowFabric),
    "Run": (runs.Run, sync_runs.Run),
    "FlowRun": (flows.FlowRun, sync_runs.FlowRun),
    "Runs": (bulk.Runs, sync_runs.Runs),
    "Budget": (budgets.Budget, sync_runs.Budget),
    "Quota": (budgets.Quota, sync_runs.Quota),
    "Schedule": (schedules.Schedule, sync_schedules.Schedule),
}

OPTIONAL = object()
"""The default of an optional key of a TypedDict, which cannot declare one."""


def public_methods(cls):
    return {name: method for name, method in inspect.getmembers(cls, inspect.isfunction) if name[0] != "_"}


def unpacked_dict(parameter):
    """Return the TypedDict of a ``**options: Unpack[...]`` parameter, or None."""
    return get_args(parameter.annotation)[0] if get_origin(parameter.annotation) is Unpack else None


def parameters_of(function):
    """Return the kind and the default of each parameter, with TypedDicts expanded."""
    parameters = {}
    for parameter in list(inspect.signature(function).parameters.values())[1:]:
        if (typed_dict := unpacked_dict(parameter)) is None:
            parameters[parameter.name] = parameter.kind, parameter.default
            continue
        for key in typed_dict.__annotations__:
            default = Parameter.empty if key in typed_dict.__required_keys__ else OPTIONAL
            parameters[key] = Parameter.KEYWORD_ONLY, default
    return parameters


def differences(async_method, sync_method):
    """Return the names of the parameters that differ in presence, position, kind or default."""
    both = parameters_of(async_method), parameters_of(sync_method)
    names = both[0].keys() ^ both[1].keys()
    for name in both[0].keys() & both[1].keys():
        kinds, defaults = zip(both[0][name], both[1][name], strict=True)
        positions = [list(parameters).index(name) for parameters in both]
        is_moved = kinds[0] <= Parameter.VAR_POSITIONAL and positions[0] != positions[1]
        is_optional_key = OPTIONAL in defaults and Parameter.empty not in defaults
        if kinds[0] != kinds[1] or is_moved or not (is_optional_key or defaults[0] == defaults[1]):
            names.add(name)
    return names


@pytest.mark.parametrize("twins", TWINS.values(), ids=TWINS)
def test_twins_have_the_same_methods_with_the_same_parameters(twins):
    async_methods, sync_methods = map(public_methods, twins)
    assert async_methods
    assert async_methods.keys() == sync_methods.keys()
    by_method = {name: differences(method, sync_methods[name]) for name, method in async_methods.items()}
    assert {name: parameters for name, parameters in by_method.items() if parameters} == {}


@pytest.mark.parametrize(
    "name",
    ["with_options", "wait_for_signal", "wait_for_approval", "suspend", "create_waitpoint", "waitpoint_link"],
)
def test_the_keyword_arguments_of_a_sync_task_have_the_types_of_the_async_ones(name):
    sync_method = getattr(SyncTask, name)
    typed_dict = unpacked_dict(inspect.signature(sync_method).parameters["options"])
    types = get_type_hints(typed_dict)
    async_types = get_type_hints(getattr(Task, name))
    assert types == {key: async_types[key] for key in types}


def test_a_missing_moved_or_changed_parameter_is_a_difference():
    def original(self, a, b, c, *, same=1, default=1, missing=1): ...

    def twin(self, b, a, *, c, same=1, default=2): ...

    assert differences(original, twin) == {"a", "b", "c", "default", "missing"}
