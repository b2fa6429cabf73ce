from jobs import Job, Run, count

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
