"""The incompatible differences between two descriptions of the public surface.

Each is found as a path into the description and a problem, and becomes a line ``NAME: PROBLEM``. Schemas and
nested types are compared by their text, so one that only accepts more may be reported too.
"""

import json
import re

LIMITS = ("maximum", "maxLength", "maxItems", "minimum", "minLength", "minItems", "pattern", "enum")
FEWER_ARGUMENTS = {(None, "?"), ("+", "*")}
PROSE = {"description", "title", "summary", "examples", "example"}
MEMBERS = {"members": ".{}", "fields": ".{}", "words": ".{}", "parameters": "({}=)"}


def changes(old, new):
    """Return what programs of the ``old`` surface would miss in the ``new`` one."""
    found = [*http_changes(old["http"], new["http"])]
    for part in old.keys() - {"http"}:
        found += value_changes((part,), old[part], new[part])
    return sorted({line_of(path, problem) for path, problem in found})


def line_of(path, problem):
    """Begin a difference with the name that users know, like ``Run.result(timeout=)`` or ``list --json``."""
    match path:
        case ("python", module):
            return f"{module}: the module is {problem}"
        case ("python", module, name, *rest) if not rest or rest[0] not in MEMBERS or len(rest) == 1:
            name, where = f"{module}.{name}", "python"
        case ("python", where, name, *rest) | ("returned" as where, name, *rest):
            while len(rest) > 1 and rest[0] in MEMBERS:
                name, rest = name + MEMBERS[rest[0]].format(rest[1]), rest[2:]
            where = f"in {where}" if path[0] == "python" else "a returned class"
        case ("command line" as where, verb, flag, *rest):
            name = f"{verb} {flag}"
        case ("command line" as where, verb):
            name, rest = f"flowfabric {verb}", []
        case ("http schema" as where, schema, "properties", field, *rest):
            name = f"{schema}.{field}"
        case (where, name, *rest):
            pass
    return f"{name}: {' '.join([*rest, problem])} ({where})"


def value_changes(path, old, new, *, is_result=False):
    if isinstance(old, dict) and isinstance(new, dict):
        yield from member_changes(path, old, new, is_result=is_result)
    elif isinstance(old, list) and isinstance(new, list):
        if gone := [item for item in old if item not in new]:
            yield path, f"without {', '.join(map(str, gone))}"
    elif old != new and not (path[-1] == "takes" and (old, new) in FEWER_ARGUMENTS):
        yield path, f"{new} instead of {old}"


def member_changes(path, old, new, *, is_result):
    for key, value in old.items():
        if key not in new:
            yield (*path, key), "gone"
        elif key == "parameters" and "kind" in old:
            yield from parameter_changes((*path, key), value, new[key])
        elif key == "required" and isinstance(value, bool):
            if new[key] and not value:
                yield path, "now required"
        else:
            yield from value_changes((*path, key), value, new[key], is_result="is_result" in old)
    if path[-1] == "fields" and not is_result:
        yield from (((*path, key), "new, and required") for key in new.keys() - old if new[key]["required"])


def parameter_changes(path, old, new):
    kinds = {parameter["kind"] for parameter in new.values()}
    has_gained_keywords = "VAR_KEYWORD" in kinds - {parameter["kind"] for parameter in old.values()}
    for name, parameter in old.items():
        kind, default, now = parameter["kind"], parameter["default"], new.get(name)
        if kind.startswith("VAR_"):
            if kind not in kinds and not new.keys() - old:
                yield path, f"without *{name}"
        elif now is None:
            if not has_gained_keywords or kind == "POSITIONAL_ONLY":
                yield (*path, name), "gone"
        elif default not in {None, now["default"]}:
            yield (*path, name), f"default {now['default']} instead of {default}"
        elif kind == "POSITIONAL_OR_KEYWORD" != now["kind"]:
            yield (*path, name), f"{now['kind']} instead of {kind}"
    before, after = positional(old), positional(new)
    if after[: len(before)] != before and set(before) <= set(after):
        yield path, "in another order"
    for name in new.keys() - old:
        if new[name]["default"] is None and not new[name]["kind"].startswith("VAR_"):
            yield (*path, name), "new, and required"


def positional(parameters):
    return [name for name, parameter in parameters.items() if parameter["kind"].startswith("POSITIONAL")]


def http_changes(old, new):
    """Compare routes, and then each named schema once."""
    schemas, in_requests = old["components"]["schemas"], set()
    gone = tuple(f"/schemas/{name}" for name in schemas.keys() - new["components"]["schemas"])
    for path, methods in old["paths"].items():
        for method, route in methods.items():
            now = new["paths"].get(path, {}).get(method)
            found = route_changes(("http route", f"{method.upper()} {path}"), route, now)
            yield from (change for change in found if not change[1].endswith(gone))  # That has its own line.
    pending = [route.get("requestBody") for methods in old["paths"].values() for route in methods.values()]
    while pending:
        named = set(re.findall(r'#/components/schemas/([^"]+)', json.dumps(pending))) - in_requests
        in_requests |= named
        pending = [schemas[name] for name in named]
    for name, schema in schemas.items():
        if (now := new["components"]["schemas"].get(name)) is None:
            yield ("http schema", name), "gone"
        else:
            yield from schema_changes(("http schema", name), schema, now, is_request=name in in_requests)


def route_changes(path, old, new):
    if new is None:
        yield path, "gone"
        return
    before, after = (
        {(parameter["in"], parameter["name"]): parameter for parameter in route.get("parameters", ())}
        for route in (old, new)
    )
    for key, parameter in before.items():
        if key in after:
            yield from schema_changes((*path, key[1]), parameter["schema"], after[key]["schema"])
        else:
            yield (*path, *key), "gone"
    for key, parameter in after.items():
        if parameter.get("required") and not before.get(key, {}).get("required"):
            yield (*path, *key), "now required"
    yield from schema_changes((*path, "requestBody"), old.get("requestBody"), new.get("requestBody"))
    yield from schema_changes((*path, "responses"), old["responses"], new["responses"], is_request=False)


def schema_changes(path, old, new, *, is_request=True):
    """A request need not say more than before, and a response does not say less."""
    if isinstance(old, dict) and isinstance(new, dict):
        before, after = (
            set(names) if isinstance(names := one.get("required"), list) else set() for one in (old, new)
        )
        for name in after - before if is_request else before - after:
            yield (*path, "properties", name), "now required" if is_request else "now optional"
        if is_request and path[-1] != "properties" and "enum" not in old:
            yield from (((*path, key), "is a new limit") for key in LIMITS if key in new.keys() - old)
        # Below `properties`, the keys are the names of fields, and not keywords.
        for key, value in old.items():
            if path[-1] == "properties" or not is_kept(key, value, new):
                if key in new:
                    yield from schema_changes((*path, key), value, new[key], is_request=is_request)
                else:
                    yield (*path, key), "gone"
    elif isinstance(old, list) and isinstance(new, list):
        if gone := [item for item in old if item not in new]:
            yield path, f"without {str(gone)[:200]}"
    elif old != new:
        yield path, f"{str(new)[:100]} instead of {str(old)[:100]}"


def is_kept(keyword, value, new):
    """Return whether a schema's keyword needs no comparison, because it is prose or allows more now."""
    if keyword in {"maximum", "maxLength", "maxItems", "maxProperties", "exclusiveMaximum"}:
        return new.get(keyword, value) >= value
    if keyword in {"minimum", "minLength", "minItems", "exclusiveMinimum"}:
        return new.get(keyword, value) <= value
    if keyword in {"pattern", "additionalProperties", "propertyNames"}:
        return keyword not in new
    return keyword in PROSE or keyword == "default" or (keyword == "required" and isinstance(value, list))
