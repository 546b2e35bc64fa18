"""A program that prints a flow as JSON, using only the handlers' names and without importing FlowFabric."""

import json
import sys

sources = sys.argv[1:]
members = {source: {"kind": "read", "input": source} for source in sources}
members["digest"] = {"kind": "digest", "after": {"quorum": 2, "of": sources}}
members["weather"] = {"kind": "weather"}
members["send"] = {"kind": "send", "input": "Ada", "after": ["digest", "weather"]}
json.dump({"kind": "newsletter", "members": members}, sys.stdout)
