"""The frames that carry sandbox jobs and their outcomes."""

import gc
import io
import pickle

from elastic_daemon.frontend.sandbox.jobs import LENGTH, encode_frame


def test_frame_holds_its_values_and_is_out_of_the_collectors_reach():
    """A failed job's traceback puts its frame in a reference cycle. Collecting a view there crashes Python 3.12.1."""
    frame = encode_frame("job", [1, 2])
    assert not gc.is_tracked(frame)
    stream = io.BytesIO(frame)
    assert LENGTH.unpack(stream.read(LENGTH.size)) == (len(frame) - LENGTH.size,)
    assert (pickle.load(stream), pickle.load(stream), stream.read()) == ("job", [1, 2], b"")
