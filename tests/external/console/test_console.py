"""Uses the console in a real browser."""

from __future__ import annotations

import time

from selenium.webdriver.common.keys import Keys

from support import PHONE, Browser, Node, until

SCRIPT = "<script>window.hacked = 1</script><img src=x onerror='window.hacked = 1'>"


def test_published_message_is_shown_as_text(browser: Browser, node: Node) -> None:
    node.run("stream", "create", "orders")
    browser.open(node, "/streams/default/orders/messages")
    browser.wait_for(".empty", "No messages")
    browser.find(".heading .button").click()
    browser.find("[name=subject]").send_keys("orders.eu")
    browser.find("[name=headers]").send_keys(f"Note: {SCRIPT}")
    browser.find("[name=payload]").send_keys(f"{SCRIPT}\nsecond line")
    browser.find("#publish button").click()

    browser.wait_for(".notice", "stored at shard 0, sequence 1")
    assert browser.text(".message[open] .payload") == f"{SCRIPT}\nsecond line"
    assert browser.text(".message[open] .header") == f"Note: {SCRIPT}"
    assert browser.script("return [window.hacked, document.querySelector('main :is(img, script)')]") == [None, None]
    assert node.run("sub", "orders", "--raw") == f"{SCRIPT}\nsecond line\n"

    # A new message is announced, and the open one stays where it is.
    node.run("pub", "orders", '{"total":12.50}')
    browser.wait_for("#arrivals", "Show 1 new message")
    assert SCRIPT in browser.text(".message[open] .payload")
    browser.find("#arrivals a").click()
    browser.wait_for(".message", "total")
    browser.find(".message summary").send_keys(Keys.ENTER)
    assert browser.text(".message[open] .payload") == '{\n  "total": 12.50\n}'


def test_dead_letter_is_replayed(browser: Browser, node: Node) -> None:
    node.run("stream", "create", "jobs")
    node.run("consumer", "create", "jobs", "workers", "--max-deliver", "1")
    node.run("pub", "jobs", "resize image 7")
    node.run("consume", "jobs", "workers", "--exec", "false", check=False)
    browser.open(node, "/consumers?q=workers")
    browser.find("td .badge.bad")
    browser.find("a.name").click()
    browser.find("#dead-letters .message summary").click()
    assert browser.text(".payload") == "resize image 7"
    browser.find("#dead-letters .message button").click()
    browser.wait_for("#replayed", "1 dead letter will be delivered again")
    browser.wait_for("#dead-letters", "No dead letters")
    assert node.run("consume", "jobs", "workers", "--ack", "--raw") == "resize image 7\n"


def test_live_updates_do_not_disturb_the_user(browser: Browser, node: Node) -> None:
    for name in ("live-b", "live-c", "unrelated"):
        node.run("stream", "create", name)
    browser.resize(1440, 300)
    browser.open(node, "/streams")
    browser.find("body").send_keys("/")
    browser.driver.switch_to.active_element.send_keys("live-")
    until("the list is filtered", lambda: browser.text("a.name") == "live-b\nlive-c")

    node.run("stream", "create", "live-d")
    browser.script("document.activeElement.setSelectionRange(2, 2)")
    browser.wait_for("a.name", "live-d")
    assert browser.script("const e = document.activeElement; return [e.value, e.selectionStart]") == ["live-", 2]

    # A row is inserted above the focused link.
    link = browser.find("a.name")
    browser.script("arguments[0].focus(); scrollTo(0, 60)", link)
    node.run("stream", "create", "live-a")
    browser.wait_for("a.name", "live-a")
    assert browser.driver.switch_to.active_element == link
    assert browser.script("return scrollY") == 60

    browser.script("getSelection().selectAllChildren(arguments[0])", link)
    browser.wait_for("#live", "Paused")
    assert browser.script("return getSelection().toString()") == "live-b"
    browser.script("getSelection().removeAllRanges()")
    browser.wait_for("#live", "Live")

    # The rate is derived from the growth of the stream.
    def shows_a_rate() -> bool:
        node.run("pub", "live-a", "x")
        return browser.text("tbody tr:first-child .trend") not in ("0/s", "\N{EN DASH}")

    until("a rate is shown", shows_a_rate)

    hide = "Object.defineProperty(document, 'hidden', {value: arguments[0], configurable: true});"
    hide += "document.dispatchEvent(new Event('visibilitychange'))"
    browser.script(hide, True)
    count_requests = "return performance.getEntriesByType('resource').length"
    time.sleep(0.5)
    requests = browser.script(count_requests)
    time.sleep(2.5)
    assert browser.script(count_requests) == requests
    browser.script(hide, False)
    until("updates resume", lambda: browser.script(count_requests) > requests)


def test_failures_are_shown_without_a_reload(browser: Browser, cluster: dict[str, Node]) -> None:
    cluster["n1"].run("stream", "create", "orders", "--replicas", "3")
    cluster["n1"].run("pub", "orders", "survivor")
    cluster["n1"].run("cluster", "health", "--within", "60s")
    browser.open(cluster["n1"], "/streams/default/orders")
    leader = until("a leader is shown", lambda: cluster.keys() & {browser.text("td.leader")}).pop()
    viewer, third = (name for name in cluster if name != leader)

    browser.open(cluster[viewer], "/streams/default/orders")
    cluster[leader].kill()
    browser.wait_for(".replicas", "offline")
    until("the new leader is shown", lambda: browser.text("td.leader") in (viewer, third))
    browser.open(cluster[viewer], "/")
    browser.wait_for("#health", f"node {leader} is not responding")
    assert "Next step:" in browser.text("#health")

    # Without any quorum, the last node still shows the state and its own messages.
    cluster[third].kill()
    browser.wait_for("#health", "the catalog has no quorum")
    browser.wait_for("#health", "1 shard unavailable")
    browser.open(cluster[viewer], "/streams/default/orders/messages")
    assert "survivor" in browser.text(".message")
    assert "may be missing messages" in browser.text(".notice")

    browser.expected_errors.append("net::ERR_")
    cluster[viewer].kill()
    browser.wait_for("#connection", "This node is unreachable")
    assert "survivor" in browser.text(".message")


def test_login_and_logout(browser: Browser, own_node: Node) -> None:
    for name in ("orders", "payroll"):
        own_node.run("stream", "create", name)
    own_node.environment["MAINSTEM_KEY"] = own_node.run("user", "create", "root", "--role", "admin").strip()
    key = own_node.run("user", "create", "anna", "--read", "orders").strip()
    own_node.run("access", "close", "--yes")

    browser.expected_errors.append("status of 401")
    browser.open(own_node, "/streams")
    browser.find("[name=key]").send_keys("wrong", Keys.ENTER)
    browser.find(".notice.bad")
    browser.find("[name=key]").send_keys(key, Keys.ENTER)
    browser.wait_for("#user", "anna")
    assert browser.text("a.name") == "orders"
    assert "Access" not in browser.text(".sidebar nav")
    assert browser.script("return document.cookie") == ""

    browser.find(".account button").click()
    browser.find("[name=key]").send_keys(key, Keys.ENTER)
    browser.wait_for("#user", "anna")
    own_node.run("user", "edit", "anna", "--disable")
    browser.wait_for(".notice", "Your session has expired")


def test_pages_fit_a_phone(browser: Browser, node: Node) -> None:
    name = "a-stream-with-a-very-long-name-" + "x" * 60
    node.run("stream", "create", name, "--description", "word" * 100)
    node.run("consumer", "create", name, "c" * 64)
    node.run("pub", name, "y" * 3000, "--header", "Long:" + "z" * 300)
    node.run("kv", "create", "config")
    node.run("kv", "put", "config", "k" * 200, "v" * 200)
    stream = f"/streams/default/{name}"
    browser.resize(*PHONE)
    browser.open(node, "/consumers")
    browser.wait_for("a.name", "c" * 64)

    paths = ["/", "/streams", "/consumers", "/buckets", "/nodes", "/regions", "/access", "/login"]
    paths += [stream + tab for tab in ("", "/messages", "/messages/0/1", "/publish", "/settings", "/consumers")]
    paths += [stream + form for form in ("/edit", "/delete", "/new-consumer")]
    paths += ["/streams/new", f"/streams/default/KV_config/keys/edit?key={'k' * 200}"]
    for path in [*paths, f"{stream}/consumers/{'c' * 64}", "/streams/default/KV_config/keys"]:
        browser.open(node, path)
        browser.script("for (const details of document.querySelectorAll('.message')) details.open = true")
        overflow = browser.script("const e = document.documentElement; return e.scrollWidth - e.clientWidth")
        assert overflow == 0, path
