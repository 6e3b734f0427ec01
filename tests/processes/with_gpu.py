"""``python -m tests.processes.with_gpu python -m meshmoe.cli.main ...``: that command on a box with a card, emulated.

SIGUSR1 has the card fail; SIGUSR2 has another program take nearly all memory that is free there.
"""

import signal
import sys

from meshmoe.cli.main import main
from meshmoe.engine import loaded_model
from tests.emulated_gpu.device import EmulatedGpu


def run():
    gpu = EmulatedGpu(2 << 30)
    loaded_model.open_gpus = lambda _: [gpu]
    signal.signal(signal.SIGUSR1, lambda *_: gpu.fail())
    signal.signal(signal.SIGUSR2, lambda *_: gpu.take(gpu.free_bytes() - (64 << 20)))
    sys.argv[1:] = sys.argv[4:]
    main()


if __name__ == "__main__":
    run()
