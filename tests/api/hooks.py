"""Schemathesis hooks that give requests names that exist, and keep snapshot paths inside the test's directory."""

import os

import schemathesis


@schemathesis.hook
def before_call(_context, case, _kwargs):
    if case.path == "/v1/snapshots":
        confine(case)
    # Random names would stop every request at the lookup, so half of them are replaced.
    elif len(str((case.path_parameters or {}).get("name", ""))) % 2:
        name = "n1" if case.path.startswith("/v1/nodes") else "default"
        case.path_parameters["name"] = name
        if isinstance(case.body, dict) and "name" in case.body:
            case.body["name"] = name


def confine(case):
    # serde also accepts a struct as an array of its fields.
    field = 0 if isinstance(case.body, list) else "to"
    try:
        case.body[field] = f"{os.getcwd()}/snapshots/{case.body[field].replace('..', '__')}"
    except (AttributeError, LookupError, TypeError):
        pass  # The body has no path.
