"""What the locks, leases, leaderships and permits of both clients have in common."""

from ._guard import Guard
from ._tenure import Tenure


class Held:
    """A grant that is renewed in the background, until it is released, lost or abandoned."""

    _tenure: Tenure

    @property
    def remaining(self) -> float:
        """The time for which it is certainly held without another renewal."""
        return self._tenure.keeper.remaining()

    def check(self) -> None:
        """Raises `LockLost`, or `LeaseLost` for a lease, unless it is certainly held."""
        self._tenure.keeper.check()


class BaseLease(Held):
    """A lease of either client."""

    _id: int

    @property
    def id(self) -> int:
        """The ID. Once it was used, the lease is renewed even if this object is unreachable."""
        self._tenure.is_shared = True
        return self._id


class Fenced(Held):
    """A lock, leadership or permit of either client."""

    _guard: Guard

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier grant of this name."""
        return self.guard.token

    @property
    def guard(self) -> Guard:
        """The value for `guard=`, with which a write is applied only while this grant holds."""
        self._tenure.is_shared = True
        return self._guard


class BasePermit(Fenced):
    """A permit of either client."""

    @property
    def slot(self) -> int:
        """A number below that of the permits, which no other holder has at the same time."""
        return int(self.guard.name.rpartition(b"/")[2])
