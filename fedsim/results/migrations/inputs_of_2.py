"""Version 0.16.0 stored one hash for all values of an object. It becomes the part `whole`, which is still compared."""

from __future__ import annotations

from typing import Any

# These methods have got a further field, and so have all schedules. The hashes of their objects have changed.
_WITH_NEW_FIELDS = ("exact_diffusion", "nids", "sgp", "swift", "qg_dsgdm")


def run(facts: dict[str, Any]) -> dict[str, Any]:
    old = facts.get("inputs", {})
    inputs = {part: old[part] for part in old if part.partition(" ")[0] not in ("values", "numbers", "returned")}
    if str(old.get("versions")).startswith("fedsim 0.16.0,"):
        inputs |= {f"whole {part.removeprefix('values ')}": old[part] for part in old if part.startswith("values ")}
        inputs |= {"whole problem": old["returned values"]} if "returned values" in old else {}
    has_new_fields = facts.get("algorithm") in _WITH_NEW_FIELDS or "_changing" in facts.get("parameters", ())
    if has_new_fields and "code algorithm" not in inputs:  # The run continues with its recorded parameters.
        inputs.pop("whole algorithm", None)
    facts = facts | {"inputs": inputs}
    if accepted := facts.get("accepted_changes"):
        facts["accepted_changes"] = {_renamed(part): hashed for part, hashed in accepted.items()}
    return facts


def _renamed(part: str) -> str:
    kind, _, subject = part.partition(" ")
    return {"values": f"whole {subject}", "numbers": f"whole {subject}", "returned": "whole problem"}.get(kind, part)
