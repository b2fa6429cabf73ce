"""Checks the alert rules and the dashboard without a server."""

from __future__ import annotations

import itertools
import re

import yaml

from shipped import DASHBOARD, PROMETHEUS, QUERIES, ROOT, RULES, promtool

RULE_TESTS = sorted(PROMETHEUS.glob("*_test.yml"))


def test_rules_pass_promtool() -> None:
    promtool("check", "rules", "--lint-fatal", PROMETHEUS / "rules.yml")
    promtool("test", "rules", *RULE_TESTS)


def test_every_alert_is_tested_firing_and_not_firing() -> None:
    quiet: set[str] = set()
    firing: set[str] = set()
    for path in RULE_TESTS:
        for test in yaml.safe_load(path.read_text())["tests"]:
            quiet.update(case["alertname"] for case in test["alert_rule_test"] if not case["exp_alerts"])
            for case in test["promql_expr_test"]:
                if case["exp_samples"]:
                    firing.update(re.findall(r'alertname="(\w+)",alertstate="firing"', case["expr"]))
    assert quiet == firing == {rule["alert"] for rule in RULES}


def test_every_alert_links_to_its_procedure() -> None:
    page = "docs/operate/alerts.md"
    headings = re.findall(r"^### (\w+)$", (ROOT / page).read_text(), re.MULTILINE)
    assert headings == [rule["alert"] for rule in RULES]
    for rule in RULES:
        assert rule["annotations"]["runbook_url"] == f"{page}#{rule['alert'].lower()}"
        assert rule["annotations"]["summary"] and rule["annotations"]["description"]
        assert rule["labels"]["severity"] in {"critical", "warning", "info"}


def test_metrics_and_labels_exist() -> None:
    """The reference page is generated from the server's table of metrics."""
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    labels: dict[str, set[str]] = {}
    for name, kind, listed in re.findall(r"^\| `(mainstem_\w+)` \| (\w+)(.*?) \|", reference, re.MULTILINE):
        for suffix in ["_bucket", "_sum", "_count"] if kind == "histogram" else [""]:
            labels[name + suffix] = {"cluster", "instance", "job", "le", *re.findall(r"\w+", listed)}

    for query in [rule["expr"] for rule in RULES] + [query for _, query in QUERIES]:
        selectors = re.findall(r"(mainstem_\w+)(?:\{(.*?)\})?", query)
        assert selectors or "up{" in query, query
        for name, matchers in selectors:
            assert name in labels, f"unknown metric in {query}"
            used = re.findall(r'(\w+)(?:=~?|![=~])"', matchers)
            used += [label for grouping in re.findall(r"by \((.*?)\)", query) for label in grouping.split(", ")]
            assert set(used) <= labels[name], f"unknown label in {query}"

    for page in ["docs/operate/alerts.md", "docs/operate/monitoring.md"]:
        for name in re.findall(r"\bmainstem_[a-z_]+", (ROOT / page).read_text()):
            assert name in labels or f"{name}_bucket" in labels, page


def test_dashboard_is_consistent() -> None:
    panels = DASHBOARD["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    cells = [
        cell
        for at in (panel["gridPos"] for panel in panels)
        for cell in itertools.product(range(at["x"], at["x"] + at["w"]), range(at["y"], at["y"] + at["h"]))
    ]
    rows = max(y for _, y in cells) + 1
    assert sorted(cells) == sorted(itertools.product(range(24), range(rows))), "panels overlap or leave a gap"

    for panel in panels:
        if panel["type"] != "row":
            assert panel["description"], panel["title"]
            assert {part["datasource"]["uid"] for part in [panel, *panel["targets"]]} == {"${datasource}"}
    variables = {variable["name"] for variable in DASHBOARD["templating"]["list"]}
    for title, query in QUERIES:
        assert "$cluster" in query, title
        assert set(re.findall(r"\$(\w+)", query)) <= variables | {"__rate_interval"}, title
