"""A client stays away from an unrelated cluster at one of its addresses."""

import pytest

from mainstem import Client, MainstemError
from servers import until


@pytest.mark.parametrize("learn", [True, False])
def test_client_does_not_move_to_an_unrelated_cluster(own_server, server, client, stream, learn, caplog):
    client.create_stream(stream)
    client.publish(stream, "other")
    client.create_bucket(stream)
    with Client([own_server.address, server.address], learn=learn, retry_for=0.1) as own:
        own.create_stream(stream)
        own.publish(stream, "own")
        own_server.kill()
        for call in (
            lambda: own.get(stream, 1),
            lambda: own.publish(stream, "stray"),
            lambda: own.bucket(stream).lock("job").acquire(),
            lambda: own.delete_stream(stream),
        ):
            with pytest.raises(MainstemError):
                call()
        assert [message.payload for message in client.read(stream)] == [b"other"]
        assert "skipping the server" in caplog.text
        own_server.start()

        def is_back():
            try:
                return own.get(stream, 1).payload == b"own"
            except MainstemError:
                return False

        until(is_back)
