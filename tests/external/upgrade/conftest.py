import contextlib

import pytest

pytest.register_assert_rewrite("archive")


@pytest.fixture
def archive(release, tmp_path):
    from archive import Archive

    with contextlib.closing(Archive(tmp_path, release)) as archive:
        yield archive
