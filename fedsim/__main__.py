"""The `fedsim` command and `python -m fedsim`, also under `torchrun -m fedsim`."""

import fedsim.cli.main
from fedsim.system import processes


def main() -> None:
    """Run the command line as the only task of this process."""
    processes.is_command_line = True
    fedsim.cli.main.main()


if __name__ == "__main__":
    main()
