"""The incompatible differences between two descriptions of the public surface.

Each difference is a line ``PLACE: PROBLEM``. Types, schemas and parsers are compared by their text, so one
that accepts more than before is reported too, until ``tests/widened.txt`` lists its place.
"""

import json
import re

WIDENED = "tests/widened.txt"
REMOVAL = re.compile(
    r"(?!http ).*: gone|http [A-Z]+ \S+( query \S+)?: gone|http schema .* properties \S+: gone"
)
"""The differences that no list can excuse. Any other part of a schema may go because the schema is wider."""
LIMITS = ("maximum", "maxLength", "maxItems", "minimum", "minLength", "minItems", "pattern", "enum")
FEWER_ARGUMENTS = {(None, "?"), ("+", "*")}
PROSE = {"description", "title", "summary", "examples", "example"}


def changes(old, new):
    """Return what programs of the ``old`` surface would miss in the ``new`` one."""
    found = [*http_changes(old["http"], new["http"])]
    found += [f"warnings {code}: gone" for code in old["warnings"] if code not in new["warnings"]]
    for part in old.keys() - {"http", "warnings"}:
        found += value_changes(part, old[part], new[part])
    return sorted(set(found))


def unexcused(differences, released_tree, tree):
    """Leave out the differences whose places were listed, with a test, after the release."""
    added = set(widened_lines(tree)) - set(widened_lines(released_tree))
    places = {place.strip() for place, _, test in (line.partition(" # ") for line in added) if test.strip()}
    return [line for line in differences if line.partition(": ")[0] not in places or REMOVAL.fullmatch(line)]


def widened_lines(tree):
    path = tree / WIDENED
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def value_changes(place, old, new, *, is_result=False):
    if isinstance(old, dict) and isinstance(new, dict):
        yield from member_changes(place, old, new, is_result=is_result)
    elif isinstance(old, list) and isinstance(new, list):
        if gone := [item for item in old if item not in new]:
            yield f"{place}: without {', '.join(map(str, gone))}"
    elif old != new and not (place.endswith(" takes") and (old, new) in FEWER_ARGUMENTS):
        yield f"{place}: {new!r} instead of {old!r}"


def member_changes(place, old, new, *, is_result):
    for key, value in old.items():
        if key not in new:
            yield f"{place} {key}: gone"
        elif key == "parameters" and "kind" in old:
            yield from parameter_changes(f"{place} {key}", value, new[key])
        elif key == "required" and isinstance(value, bool):
            if new[key] and not value:
                yield f"{place} {key}: now required"
        else:
            yield from value_changes(f"{place} {key}", value, new[key], is_result="is_result" in old)
    if place.endswith(" fields") and not is_result:
        yield from (f"{place} {key}: new, and required" for key in new.keys() - old if new[key]["required"])


def parameter_changes(place, old, new):
    kinds = {parameter["kind"] for parameter in new.values()}
    has_gained_keywords = "VAR_KEYWORD" in kinds - {parameter["kind"] for parameter in old.values()}
    for name, parameter in old.items():
        kind, default, now = parameter["kind"], parameter["default"], new.get(name)
        if kind.startswith("VAR_"):
            if kind not in kinds and not new.keys() - old:
                yield f"{place}: no longer takes *{name}"
        elif now is None:
            if not has_gained_keywords or kind == "POSITIONAL_ONLY":
                yield f"{place} {name}: gone"
        elif default not in {None, now["default"]}:
            yield f"{place} {name}: default {now['default']} instead of {default}"
        elif kind == "POSITIONAL_OR_KEYWORD" != now["kind"]:
            yield f"{place} {name}: {now['kind']} instead of {kind}"
    before, after = positional(old), positional(new)
    if after[: len(before)] != before and set(before) <= set(after):
        yield f"{place}: another order"
    for name in new.keys() - old:
        if new[name]["default"] is None and not new[name]["kind"].startswith("VAR_"):
            yield f"{place} {name}: new, and required"


def positional(parameters):
    return [name for name, parameter in parameters.items() if parameter["kind"].startswith("POSITIONAL")]


def http_changes(old, new):
    """Compare routes, and then each named schema once."""
    for path, methods in old["paths"].items():
        for method, route in methods.items():
            now = new["paths"].get(path, {}).get(method)
            yield from route_changes(f"http {method.upper()} {path}", route, now)
    schemas, in_requests = old["components"]["schemas"], set()
    pending = [route.get("requestBody") for methods in old["paths"].values() for route in methods.values()]
    while pending:
        named = set(re.findall(r'#/components/schemas/([^"]+)', json.dumps(pending))) - in_requests
        in_requests |= named
        pending = [schemas[name] for name in named]
    for name, schema in schemas.items():
        if (now := new["components"]["schemas"].get(name)) is None:
            yield f"http schema {name}: gone"
        else:
            yield from schema_changes(f"http schema {name}", schema, now, is_request=name in in_requests)


def route_changes(place, old, new):
    if new is None:
        yield f"{place}: gone"
        return
    before, after = (
        {(parameter["in"], parameter["name"]): parameter for parameter in route.get("parameters", ())}
        for route in (old, new)
    )
    for key, parameter in before.items():
        if key in after:
            yield from schema_changes(f"{place} {key[1]}", parameter["schema"], after[key]["schema"])
        else:
            yield f"{place} {' '.join(key)}: gone"
    for key, parameter in after.items():
        if parameter.get("required") and not before.get(key, {}).get("required"):
            yield f"{place} {' '.join(key)}: now required"
    yield from schema_changes(f"{place} requestBody", old.get("requestBody"), new.get("requestBody"))
    yield from schema_changes(f"{place} responses", old["responses"], new["responses"], is_request=False)


def schema_changes(place, old, new, *, is_request=True):
    """A request need not say more than before, and a response does not say less."""
    if isinstance(old, dict) and isinstance(new, dict):
        before, after = (
            set(names) if isinstance(names := one.get("required"), list) else set() for one in (old, new)
        )
        if names := after - before if is_request else before - after:
            yield f"{place}: {', '.join(sorted(names))} {'now required' if is_request else 'now optional'}"
        if is_request and not place.endswith(" properties") and "enum" not in old:
            yield from (f"{place} {key}: a new limit" for key in LIMITS if key in new.keys() - old)
        # Below `properties`, the keys are the names of fields, and not keywords.
        for key, value in old.items():
            if place.endswith(" properties") or not is_kept(key, value, new):
                if key in new:
                    yield from schema_changes(f"{place} {key}", value, new[key], is_request=is_request)
                else:
                    yield f"{place} {key}: gone"
    elif isinstance(old, list) and isinstance(new, list):
        if gone := [item for item in old if item not in new]:
            yield f"{place}: without {str(gone)[:200]}"
    elif old != new:
        yield f"{place}: {str(new)[:100]} instead of {str(old)[:100]}"


def is_kept(keyword, value, new):
    """Return whether a schema's keyword needs no comparison, because it is prose or allows more now."""
    if keyword in {"maximum", "maxLength", "maxItems", "exclusiveMaximum"}:
        return new.get(keyword, value) >= value
    if keyword in {"minimum", "minLength", "minItems", "exclusiveMinimum"}:
        return new.get(keyword, value) <= value
    if keyword in {"pattern", "additionalProperties", "propertyNames"}:
        return keyword not in new
    return keyword in PROSE or keyword == "default" or (keyword == "required" and isinstance(value, list))
