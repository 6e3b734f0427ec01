"""A node's memory budget for experts."""

from __future__ import annotations

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes


class Memory:
    """Accounts for resident and reserved experts, so that reservations never exceed the capacity (invariant S3).

    An expert that is being dropped keeps its reservation until the runtime reports that the memory is free.

    Attributes:
        admitted: The experts that are resident, on their way, or being dropped.
        paged: Those of them that were admitted beyond the capacity, to be paged from disk.
        taken_bytes: The size of the others.
        overdraft_bytes: How far takeovers may exceed the capacity, on a node that can page. Two full nodes could
            otherwise exchange only one expert at a time, and wait for gossip after each.
    """

    def __init__(self, sizes: ExpertSizes, capacity_bytes: int) -> None:
        self._sizes = sizes
        self.capacity_bytes = capacity_bytes
        self.admitted = NO_EXPERTS
        self.paged = NO_EXPERTS
        self.taken_bytes = 0
        self.overdraft_bytes = 0

    @property
    def free_bytes(self) -> int:
        """The unreserved capacity; negative if the capacity was lowered below what is reserved."""
        return self.capacity_bytes - self.taken_bytes

    @property
    def paged_bytes(self) -> int:
        """The size of the paged experts."""
        return self._sizes.bytes_of(self.paged)

    def reserve(self, experts: ExpertSet, *, overdraw: bool = False) -> ExpertSet:
        """Reserve memory for as many as fit of some experts that are not admitted, and return those."""
        reserved = self._sizes.fitting(experts, self.free_bytes + (self.overdraft_bytes if overdraw else 0))
        self.admitted |= reserved
        self.taken_bytes += self._sizes.bytes_of(reserved)
        return reserved

    def page(self, experts: ExpertSet) -> None:
        """Admit experts that do not fit. They take none of the capacity, so they delay no planned expert."""
        self.admitted |= experts
        self.paged |= experts

    def admit_paged(self, wanted: ExpertSet) -> None:
        """Give free capacity to the paged experts that are to stay."""
        self.paged -= self.reserve(self.paged & wanted)

    def free(self, experts: ExpertSet) -> None:
        """Release the reservations of some experts, where they have one."""
        self.taken_bytes -= self._sizes.bytes_of((experts & self.admitted) - self.paged)
        self.admitted -= experts
        self.paged -= experts
