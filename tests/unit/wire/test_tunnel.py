"""The frames of the tunnel."""

from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.wire.tunnel import Frame, FrameReader, encode_frame


@given(st.lists(st.tuples(st.sampled_from(Frame), st.binary(max_size=40))), st.data())
def test_frames_do_not_depend_on_how_the_bytes_arrive(frames, data):
    stream, reader, read = b"".join(encode_frame(*frame) for frame in frames), FrameReader(), []
    while stream:
        size = data.draw(st.integers(1, len(stream)))
        read += reader.feed(stream[:size])
        stream = stream[size:]
    assert read == frames


@given(st.lists(st.tuples(st.sampled_from([Frame.JOURNAL, Frame.DATA]), st.binary(max_size=8)), max_size=3), st.data())
def test_the_shortcut_for_a_token_agrees_with_the_reader(frames, data):
    whole = b"".join(encode_frame(*frame) for frame in frames)
    chunk = whole[: data.draw(st.integers(0, len(whole)) | st.just(len(whole)))]
    if (token := FrameReader().split_token(chunk)) is not None:
        assert encode_frame(Frame.JOURNAL, token[0]) + encode_frame(Frame.DATA, token[1]) == chunk
    else:
        assert chunk != whole or [kind for kind, _ in frames] != [Frame.JOURNAL, Frame.DATA]
