"""Searches messages, and changes streams, consumers and keys in a real browser."""

from __future__ import annotations

import json

from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from support import Browser, Node, until


def follow(browser: Browser, text: str) -> None:
    until(f"the link {text} exists", lambda: browser.driver.find_elements(By.LINK_TEXT, text))[0].click()


def submit(browser: Browser, values: dict[str, str]) -> None:
    for name, value in values.items():
        field = browser.find(f"#edit [name='{name}']")
        field.clear()
        field.send_keys(value)
    browser.find("#edit button").click()


def test_stream_and_consumer_are_created_reset_and_deleted(browser: Browser, node: Node) -> None:
    browser.open(node, "/streams")
    follow(browser, "Create stream")
    submit(browser, {"name": "invoices", "limits.max_age_us": "7d"})
    browser.wait_for("#done", "Created")
    for payload in ("first", "second", "third"):
        node.run("pub", "invoices", payload)

    browser.open(node, "/streams/default/invoices/consumers")
    follow(browser, "Create consumer")
    submit(browser, {"name": "mailer", "start": "3"})
    browser.wait_for("#done", "Created")
    assert node.run("consume", "invoices", "mailer", "--ack", "--raw") == "third\n"
    follow(browser, "Reset…")
    submit(browser, {"start": "2"})
    browser.wait_for(".notice", "restarts at sequence 2")
    submit(browser, {"confirm": "mailer"})
    browser.wait_for("#done", "was reset")
    assert node.run("consume", "invoices", "mailer", "--ack", "--raw") == "second\nthird\n"

    browser.open(node, "/streams/default/invoices/settings")
    assert "7days" in browser.text("#retention")
    follow(browser, "Delete stream…")
    browser.wait_for(".notice", "3 messages")
    restore = browser.text(".notice code").split()[1:]
    submit(browser, {"confirm": "invoices"})
    browser.wait_for("#done", "Deleted")
    assert "invoices" not in browser.text("a.name")
    node.run(*restore)


def test_edits_keep_all_other_settings(browser: Browser, node: Node) -> None:
    common = ("--metadata", "team=shop", "--description", " two\r\nlines\n")
    limits = "--max-bytes 123456789 --max-age 100d --max-per-subject 5 --discard new-per-subject --deny-purge"
    node.run("stream", "create", "tuned", *common, *limits.split())
    node.run("consumer", "create", "tuned", "c", *common, "--backoff", "1500ms,90s", "--max-deliver", "7")
    for path, info, field in (
        ("edit", ("stream", "info", "tuned"), "max_per_subject"),
        ("consumers/c/edit", ("consumer", "info", "tuned", "c"), "max_deliver"),
    ):
        before = json.loads(node.run(*info, "--json"))
        browser.open(node, f"/streams/default/tuned/{path}")
        submit(browser, {field: "42"})
        browser.wait_for("#done", "saved")
        assert "42" in browser.text(".properties")
        after = json.loads(node.run(*info, "--json"))
        assert after == {**before, field: 42, "revision": before["revision"] + 1, "shards": after["shards"]}
    assert "1s 500ms, 1m 30s" in browser.text(".properties")


def test_keys_are_added_edited_and_deleted(browser: Browser, node: Node) -> None:
    browser.open(node, "/buckets")
    follow(browser, "Create bucket")
    submit(browser, {"name": "flags"})
    follow(browser, "flags")
    follow(browser, "Add key")
    key = "a/b?c&d"
    submit(browser, {"key": key, "payload": "on", "ttl": "1h"})
    follow(browser, "Edit")
    assert browser.find("[name=ttl]").get_attribute("value")

    # A concurrent write is not overwritten, and the typed value is not lost.
    node.run("kv", "put", "flags", key, "theirs")
    browser.expected_errors.append("status of 409")
    submit(browser, {"payload": "mine"})
    browser.wait_for(".notice", "has changed")
    assert browser.find("[name=payload]").get_attribute("value") == "mine"

    for value in ("\n two\nlines \n", "carriage\r\nreturn", "\x01binary"):
        node.run("kv", "put", "flags", key, value)
        browser.open(node, "/streams/default/KV_flags/keys")
        browser.find(".message summary").click()
        before = browser.text(".message :is(.size, .payload)")
        follow(browser, "Edit")
        submit(browser, {})
        browser.wait_for("#done", "saved")
        assert browser.text(".message :is(.size, .payload)") == before

    follow(browser, "Edit")
    submit(browser, {"payload": "b2Zm"})
    follow(browser, "Delete…")
    assert node.run("kv", "get", "flags", key).strip() == "off"
    submit(browser, {"confirm": key})
    browser.wait_for(".empty", "No keys")


def test_search_shows_progress_and_can_be_stopped(browser: Browser, node: Node) -> None:
    node.run("stream", "create", "haystack")
    for needle in ("old needle", "middle needle", "new needle"):
        node.run("pub", "haystack", stdin=f"{needle}\n" + "hay\n" * 3999)

    # Click Stop before the second step can finish.
    click = "addEventListener('DOMContentLoaded', () => document.querySelector('#progress button').click())"
    added = browser.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": click})
    browser.open(node, "/streams/default/haystack/messages?q=Needle&limit=10000")
    browser.driver.execute_cdp_cmd("Page.removeScriptToEvaluateOnNewDocument", added)
    browser.wait_for("#progress", "Stopped")
    assert "of 12,000 sequences and found 0 messages" in browser.text("#progress")

    browser.find("#progress button").click()
    browser.wait_for("#progress", "10,000 of 12,000 sequences and found 2 messages. The search reached its limit.")
    assert browser.text(".message .preview, .empty") == "new needle\nmiddle needle"
    follow(browser, "Older")
    browser.wait_for(".message", "old needle")

    browser.find("[name=q]").clear()
    browser.find("[name=at]").send_keys("0:4001", Keys.ENTER)
    browser.wait_for(".message[open] .payload", "middle needle")
