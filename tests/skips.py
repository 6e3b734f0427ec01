"""The reasons for which CI lets a test be skipped. A missing program or package is not among them."""

from collections.abc import Sequence

EXPECTED = (
    # The test runs elsewhere, or does not apply to one of its parameters.
    "it is about Windows",
    "the other tests import everything",
    "tests/docs/test_deploy.py runs the systemd unit",
    "the first test runs it",
    "this Python is the oldest one",
    "runs with -m soak",
    "it only takes the screenshots",
    "keeps frames by reference while they are on the emulated link",
    # It depends on the CPU, the kernel or the sandbox.
    "this CPU runs only one variant",
    "needs x86-64, bochs and bochs-sdl",
    "there is no compiler",  # for NVIDIA's GPUs
    "this machine has no IPv6",
    "needs Linux with NUMA",
    "this container forbids memory policies",
    "a kernel without large pages",
    "there is no /dev/net/tun",
    "no mount namespaces here",
    "no network namespaces here",
    "this user may not make a control group for memory",
    "no systemd can be started here",
    "needs systemd",
    "needs root and systemd",
    # It depends on a server.
    "no hub answers at",
    "the hub stopped answering",
    "the hub does not serve the model",
)


def is_expected(reason: str, others: Sequence[str] = ()) -> bool:
    """Return whether a reason contains one of `EXPECTED`, or of ``others``."""
    return any(part in reason for part in (*EXPECTED, *others))
