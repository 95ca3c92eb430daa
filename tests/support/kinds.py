"""Makes sure that the tests of a section have a case for each of its built-in kinds."""

from pathlib import Path

from fedsim.components import registry

TESTS = Path(__file__).parents[1]


def assert_covered(section, tested, place, elsewhere=None):
    """Fail with the `place` for a new case unless each kind is `tested`, or listed by its test file in `elsewhere`."""
    tested = set(tested)
    for file, kinds in (elsewhere or {}).items():
        text = (TESTS / file).read_text(encoding="utf-8")
        tested |= {kind for kind in kinds.split() if f'"{kind}"' in text}
    missing = [kind for kind in registry.kinds(section) if kind not in tested]
    alternative = ", or name the file with its test in `elsewhere` there" if elsewhere else ""
    assert not missing, f"{section}: {', '.join(missing)} has no test. Add a case to {place}{alternative}"
