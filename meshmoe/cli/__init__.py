"""The command-line interface. Importing this package is cheap: each command imports what it needs when it runs."""

import sys


def start() -> None:
    """Run the ``meshmoe`` script. A Ctrl-C during the first imports exits without a traceback."""
    try:
        from meshmoe.cli.main import main
    except KeyboardInterrupt:
        sys.exit(130)
    main()
