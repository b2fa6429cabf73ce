//! Searching messages, and starting at a position.

use mainstem::wire::v1;

use super::{Web, message};
use crate::harness::{Node, Options};

const MESSAGES: &str = "/streams/default/s/messages";

async fn column(web: &Web, query: &str, column: &str) -> Vec<String> {
    let next = if query.contains("oldest") { "Newer" } else { "Older" };
    super::pages::all_pages(web, &format!("{MESSAGES}?{query}"), next, column).await
}

#[tokio::test(flavor = "multi_thread")]
async fn search_finds_every_match_once_in_both_orders() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("s", 3).await;
    let is_match = |n: &usize| (900..1_100).contains(n) || n.is_multiple_of(401);
    let payload = |n| if is_match(&n) { "GRÜN" } else { "rot" };
    let mut messages: Vec<_> = (0..2_000).map(|n| message(&format!("s.{n}"), payload(n))).collect();
    messages[1].payload = [&vec![0xff; 700_000][..], b"beyond the preview"].concat().into();
    messages[2].headers.push(v1::Header {
        name: "Trace".into(),
        value: "abc".into(),
    });
    messages[3].payload = "ΟΔΟΣΑ".into();
    for batch in messages.chunks(500) {
        api.publish("s", batch.to_vec()).await.unwrap();
    }
    let mut expected: Vec<_> = (0..2_000).filter(is_match).map(|n| format!("s.{n}")).collect();
    expected.sort();
    for options in ["", "order=oldest", "limit=1700", "order=oldest&limit=1700"] {
        let find = async |text: &str| column(&web, &format!("{options}&q={text}"), "subject").await;
        let mut found = find("gr%C3%BCn").await;
        found.sort();
        assert_eq!(found, expected, "{options}");
        assert_eq!(find("the+preview").await, ["s.1"]);
        assert_eq!(find("trace:+abc").await, ["s.2"]);
        assert_eq!(find("%CE%9F%CE%94%CE%9F%CE%A3").await, ["s.3"], "final sigma");
        assert!(find("rot&filter=s.0").await.is_empty());
    }

    let mut step = web.get(&format!("{MESSAGES}?q=missing&limit=300")).await;
    while let Some(next) = step.between("data-next=\"", "\"").pop() {
        step = web.get(&next.replace("&amp;", "&")).await;
    }
    let progress = "Searched 300 of 2,000 sequences and found 0 messages. The search reached its limit.";
    assert!(step.body.contains(progress), "{}", step.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_starts_at_a_sequence_or_a_time() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("s", 1).await;
    for payload in ["a", "b", "c"] {
        api.publish("s", vec![message("s", payload)]).await.unwrap();
        // Each message needs its own millisecond.
        tokio::time::sleep(std::time::Duration::from_millis(3)).await;
    }
    let shown = web.get(MESSAGES).await.between("<span class=\"time\">", "<")[2].replace(' ', "+");
    for (at, backward, forward) in [
        ("2", "ba", "bc"),
        ("0:2", "ba", "bc"),
        (shown.as_str(), "ba", "bc"),
        ("0", "", "abc"),
        ("1h", "", "abc"),
        ("18446744073709551615", "cba", ""),
        ("2999-01-01", "cba", ""),
    ] {
        for (order, expected) in [("", backward), ("oldest", forward)] {
            let query = format!("at={at}&order={order}");
            assert_eq!(column(&web, &query, "preview").await.concat(), expected, "{query}");
        }
    }
    for bad in ["at=soon", "at=12:30", "limit=x", "order=oldest&from=1"] {
        assert_eq!(web.get(&format!("{MESSAGES}?{bad}")).await.status, 400, "{bad}");
    }
}
