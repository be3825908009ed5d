"""Applies `controller/integrity/doubted_steps.py` to a rank's requests, for every cache that holds their blocks."""

from weakref import WeakKeyDictionary

from vllm.v1.request import Request

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.integrity.doubted_steps import first_step, may_read, stamp_for
from elastic_daemon.vllm_compat.requests.resume_request import get_admission_epoch
from elastic_daemon.wire.engine_ids import is_retry_attempt


class Provenance:
    """Knows the current step, the doubted ones, and when each request was admitted."""

    def __init__(self) -> None:
        self.step = 0
        """The number of the step that is launched next."""
        self.doubted: p.StepSpans = ()
        self._admitted: WeakKeyDictionary[Request, int] = WeakKeyDictionary()  # an offload outlives its request's end

    def admit(self, request: Request) -> None:
        """Count a request as new from now on, or a moved one from its admission by the front end."""
        epoch = get_admission_epoch(request.sampling_params) if is_retry_attempt(request.request_id) else None
        self._admitted[request] = self.step if epoch is None else first_step(epoch)

    def may_read(self, request: Request | None, stamp: int) -> bool:
        """Return True if a request, or with None any new one, may use a block with this stamp."""
        if not self.doubted:
            return True
        return may_read(self.doubted, self.step if request is None else self._admitted[request], stamp)

    def stamp(self, request: Request) -> int:
        """Return the stamp for the blocks that a request fills or loads now."""
        return stamp_for(self.doubted, self._admitted[request], self.step) if self.doubted else self.step
