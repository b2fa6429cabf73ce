"""Checks a node against the OpenAPI document that it serves. MAINSTEM_PROGRAM names the server binary."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
import schemathesis

TIMEOUT_SECONDS = 60


@pytest.fixture
def url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """An open node with the stream, consumer and bucket of the document's examples."""
    program, ports = Path(os.environ["MAINSTEM_PROGRAM"]).resolve(), tmp_path / "ports.json"
    # Schemathesis writes caches into the working directory.
    monkeypatch.chdir(tmp_path)
    env = {"HOME": str(tmp_path)}
    listen = ["--listen", "127.0.0.1:0", "--monitor-listen", "127.0.0.1:0"]
    with subprocess.Popen([program, "server", "--data-dir", "data", "--ports-file", ports, *listen], env=env) as server:
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not ports.exists():
                assert server.poll() is None and time.monotonic() < deadline, "the server did not start"
                time.sleep(0.1)
            address = json.loads(ports.read_text())["client"]
            for command in ("stream create orders", "consumer create orders billing", "kv create config"):
                arguments = [program, "--server", address, *command.split()]
                subprocess.run(arguments, env=env, check=True, timeout=TIMEOUT_SECONDS)
            yield f"http://{address}"
        finally:
            server.kill()


def load_document(url: str) -> Any:
    return requests.get(f"{url}/v1/openapi.json", timeout=TIMEOUT_SECONDS).json()


def operations(document: Any) -> list[Any]:
    return [operation for path in document["paths"].values() for operation in path.values()]


def test_every_operation_succeeds_as_documented(url: str) -> None:
    schema = schemathesis.openapi.from_url(f"{url}/v1/openapi.json")
    schema.validate()
    names = {"subject": "orders.eu", "stream": "orders", "consumer": "billing", "bucket": "config", "key": "a.b"}
    untested = {operation["operationId"] for operation in operations(load_document(url))}

    def call(name: str, status: int = 200, **request: Any) -> Any:
        untested.discard(name)
        operation = schema.find_operation_by_id(name)
        case = operation.Case(path_parameters=names, **request)
        response = case.call(timeout=TIMEOUT_SECONDS)
        assert response.status_code == status, response.text
        checks = [f"{part}_conformance" for part in ("content_type", "response_headers", "response_schema")]
        case.validate_response(response, checks=[getattr(schemathesis.checks, check) for check in checks])
        return response

    call("health")
    call("readiness")
    call("publish", body=b"text", query={"header": ["A:1"], "partition_key": "k"}, headers={"Idempotency-Key": "1"})
    call("publish", body=b"\xff")
    messages = call("read").json()["messages"]
    documented = load_document(url)["components"]["schemas"]["Message"]["properties"]
    assert [message.keys() - documented.keys() for message in messages] == [set(), set()]
    names["token"] = call("next", query={"wait": "30s"}).json()["messages"][0]["ack_token"]
    call("ack", 204)

    call("createBucket")
    call("createBucket", 409, query={"history": 2})
    etag = call("putKey", body=b"1").headers["etag"][0]
    call("putKey", 412, body=b"2", headers={"If-None-Match": "*"})
    call("getKey")
    call("getKey", 304, headers={"If-None-Match": etag})
    assert call("listKeys").json()["keys"] == ["a.b"]
    call("deleteKey", headers={"If-Match": etag})
    call("getKey", 404)
    assert not untested


@pytest.mark.parametrize("names", ["existing", "generated"])
def test_generated_requests_get_documented_responses(url: str, names: str) -> None:
    document = load_document(url)
    # A watch never ends, and many shards would only slow the node down.
    omitted = {"watch", "shards"} | ({"namespace", "cluster"} if names == "existing" else set())
    shared = {f"#/components/parameters/{name}": value for name, value in document["components"]["parameters"].items()}
    settings = {"[parameters]": None}
    for operation in operations(document):
        parameters = [shared.get(parameter.get("$ref"), parameter) for parameter in operation.get("parameters", [])]
        operation["parameters"] = [parameter for parameter in parameters if parameter["name"] not in omitted]
        for parameter in parameters:
            if names == "existing" and parameter["in"] == "path" and "example" in parameter:
                settings[f'"path.{parameter["name"]}" = "{parameter["example"]}"'] = None
    Path("openapi.json").write_text(json.dumps(document))
    Path("schemathesis.toml").write_text("\n".join(settings))
    command = [Path(sys.executable).with_name("schemathesis"), "run", "openapi.json", "--url", url, "--no-color"]
    command += ["--seed", os.environ.get("SEED") or "1", "--max-examples", os.environ.get("EXAMPLES", "20")]
    command += ["--phases", "examples,coverage,fuzzing", "--suppress-health-check", "all"]
    command += ["--request-timeout", str(TIMEOUT_SECONDS)]
    # A schema cannot express which cursors, tokens and filters are valid.
    command += ["--checks", "all", "--exclude-checks", "positive_data_acceptance"]
    subprocess.run(command, check=True)
