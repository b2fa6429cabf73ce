import argparse

import pytest

from jobs import Job, Run, Shard, count

RUST = "test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured; 9 filtered out; finished in 0.1s"


def test_counts_rust_and_python_summaries():
    assert count(RUST, True) == {"passed": 3, "skipped": 1}
    assert count(f"SKIPPED: needs root\n{RUST}", True) == {"passed": 2, "skipped": 2}
    assert count("1 failed, 4 passed, 1 warning, 2 errors in 61.20s (0:01:01)", False) == {"passed": 4, "failed": 3}


def test_a_crash_or_timeout_fails_without_hiding_other_jobs():
    run = Run()
    run.execute(Job("crash", ["sh", "-c", "kill -9 $$"]))
    run.execute(Job("hang", ["sleep", "600"], timeout_seconds=0.1))
    run.execute(Job("good", ["echo", RUST]))
    assert run.failures == ["crash", "hang"]
    assert run.summary() == "3 passed, 2 failed, 1 skipped"


def test_every_job_is_in_one_shard() -> None:
    jobs = [Job(f"cluster/test_{number}", []) for number in range(300)]
    parts = [[job.name for job in jobs if Shard.parse(f"{number}/3").has(job)] for number in (1, 2, 3)]
    assert sorted(name for part in parts for name in part) == sorted(job.name for job in jobs)
    assert min(map(len, parts)) > 70


@pytest.mark.parametrize("text", ["0/2", "3/2", "1/0", "1", "a/b", "-1/2"])
def test_invalid_shards_are_rejected(text: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError):
        Shard.parse(text)
