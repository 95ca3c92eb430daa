"""Under mpirun: runs or resumes the scenarios of a file, and compares them with their results in one process."""

import ast
import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from search.properties import assert_same
from search.scenarios import changed

import fedsim
from fedsim.parallel.collectives import leads

if __name__ == "__main__":
    faults = []
    for number, (text, begun, *expected) in enumerate(json.loads(Path(sys.argv[1]).read_text())):
        if leads():
            print(text, flush=True)  # If the job is aborted, the last line shows the reason.
        scenario = changed(ast.literal_eval(text), {"checkpoint.every": 3})
        result = fedsim.resume(begun) if begun else fedsim.run(scenario, folder=f"run{number}")
        try:
            assert_same(expected, result, f"several processes{', resumed' if begun else ''}")
        except AssertionError as error:
            faults.append(f"{error}\n{text}")
    if faults and leads():
        sys.exit("\n\n".join(faults))
