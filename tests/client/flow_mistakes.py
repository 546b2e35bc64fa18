"""A flow document, and the mistakes that its member ``ship`` can have."""

MISTAKES = [
    5,
    {},
    {"kind": ""},
    *(
        {"kind": "send", **fields}
        for fields in (
            {"lain": "fast"},
            {"priority": "high"},
            {"delay": "soon"},
            {"deadline": "0s"},
            {"lane": "x" * 65},
            {"lock": "x" * 5_000},
            {"tags": {"": "a"}},
            {"limits": {"tokens": -1}},
            {"policy": {"retry_policy": 3}},
            {"on_failure": "\n"},
            {"input": 1, "arguments": {}},
            {"input": "x" * 2**21},
            {"arguments": [1]},
            {"after": ["pay", "pay"]},
            {"after": {"quorum": 2, "of": ["pay"]}},
            {"after": {}},
            {"after": "nobody"},
            {"after": "ship"},
        )
    ),
]


def document(ship):
    members = {"pay": {"kind": "pay"}, "ship": ship, "archive": {"kind": "archive", "after": "ship"}}
    return {"kind": "order", "members": members}
