//! The content of pages.

use mainstem::frontend::console::{ROUTES, Verb};
use mainstem::wire::v1;

use super::{Web, create_bucket, create_consumer, create_dead_letters, dead_letter_count, message};
use crate::harness::{Node, Options, until};

const MARKUP: &str = "\"'></textarea><script>alert(1)</script>";

/// Follows the links to older pages, and returns the text of one column in all rows.
pub(super) async fn all_pages(web: &Web, first: &str, next: &str, column: &str) -> Vec<String> {
    let (mut url, mut values) = (Some(first.to_owned()), Vec::new());
    while let Some(path) = url {
        let page = web.get(&path).await;
        assert_eq!(page.status, 200, "{path}: {}", page.body);
        let cells = page.between(&format!("<span class=\"{column} mono\">"), "</span>");
        values.extend(cells.into_iter().map(str::to_owned));
        url = page.link(next);
    }
    values
}

#[tokio::test(flavor = "multi_thread")]
async fn text_from_users_stays_text() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    let spec = v1::StreamSpec {
        name: "KV_b".into(),
        subjects: vec!["$KV.b.>".into()],
        description: MARKUP.into(),
        metadata: [(MARKUP.to_owned(), MARKUP.to_owned())].into(),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    let hostile = |payload: String| v1::Message {
        key: Some(MARKUP.into()),
        message_id: Some(format!("{MARKUP}{}", payload.len())),
        headers: vec![v1::Header {
            name: "note".into(),
            value: MARKUP.into(),
        }],
        ..message(&format!("$KV.b.\"<script{}", payload.len()), payload)
    };
    let json = serde_json::json!({ MARKUP: MARKUP }).to_string();
    let messages = [MARKUP.to_owned(), json, format!("\0{MARKUP}")].map(hostile);
    api.publish("KV_b", messages.into()).await.unwrap();
    create_dead_letters(&api, "KV_b", "c", 3, MARKUP).await;
    web.until_shown("/consumers", "/consumers/c").await;

    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(["q", "filter", "namespace", "next", "sort"].map(|name| (name, MARKUP)));
    let (query, mut escaped) = (query.finish(), 0);
    for route in ROUTES.iter().filter(|route| !route.path.ends_with("/payload")) {
        let path = route.path.replace("{namespace}", "default").replace("{stream}", "KV_b");
        let path = path
            .replace("{consumer}", "c")
            .replace("{issuer}", "sso")
            .replace("{shard}", "0")
            .replace("{sequence}", "1");
        let form = ["subject", "payload", "headers", "key", "id", "next"].map(|name| (name, MARKUP));
        let method = if route.verb == Verb::Get { "GET" } else { "POST" };
        for path in [path.clone(), format!("{path}?{query}")] {
            let body = web.send(method, &path, &form).await.body;
            escaped += usize::from(body.contains("&lt;script&gt;alert(1)"));
            let body = body.replacen("<script type=\"module\" src=\"/assets/", "", 1);
            assert!(!body.contains("<script"), "{path}: {body}");
        }
    }
    assert!(escaped >= 15, "only {escaped} pages show the text");
    let missing = web.get("/streams/default/%3Cscript%3E").await;
    assert!(missing.status == 404 && missing.body.contains("&lt;script&gt;"));

    let download = web.get("/streams/default/KV_b/messages/0/1/payload").await;
    assert_eq!(download.body, MARKUP);
    assert_eq!(download.header("content-type"), "application/octet-stream");
    assert!(download.header("content-disposition").starts_with("attachment"));
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_lists_every_message_once_and_newest_first() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("s", 3).await;
    // The old messages of `s.rare` are dense, and lie behind many others. The windows must grow and then shrink.
    let subject = |n: usize| match n {
        0..60 | 700 => "s.rare".to_owned(),
        _ => format!("s.{}", n % 7),
    };
    let all: Vec<_> = (0..900).map(|n| message(&subject(n), n.to_string())).collect();
    for batch in all.chunks(100) {
        api.publish("s", batch.to_vec()).await.unwrap();
    }
    let numbers = async |query: &str| -> Vec<usize> {
        let texts = all_pages(&web, &format!("/streams/default/s/messages{query}"), "Older", "preview").await;
        texts.iter().map(|text| text.parse().unwrap()).collect()
    };
    let mut listed = numbers("").await;
    assert!(listed.is_sorted_by_key(|n| std::cmp::Reverse(n / 100)), "{listed:?}");
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(0..900));
    let rare: Vec<_> = (0..60).chain([700]).rev().collect();
    assert_eq!(numbers("?filter=s.rare").await, rare);
    assert!(numbers("?filter=s.none").await.is_empty());
    for bad in ["filter=s..x", "shard=x", "before=1", "before=0-1.1-1.2-1.0-1"] {
        assert_eq!(
            web.get(&format!("/streams/default/s/messages?{bad}")).await.status,
            400,
            "{bad}"
        );
    }

    // Large messages are cut off, and need several reads for one page.
    api.create_simple("large", 1).await;
    for n in 0..6 {
        let payload = format!("{n}{}", "x".repeat(400 << 10));
        api.publish("large", vec![message("large", payload)]).await.unwrap();
    }
    let first = "/streams/default/large/messages";
    assert_eq!(
        all_pages(&web, first, "Older", "position").await,
        ["0:6", "0:5", "0:4", "0:3", "0:2", "0:1"]
    );
    let page = web.get(first).await.body;
    assert!(page.len() < 64 << 10 && page.contains("first 4 KiB of 400 KiB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn forms_publish_and_replay_exactly_what_they_name() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("s", 1).await;
    let publish = "/streams/default/s/publish";
    let text = [
        ("subject", "s.a"),
        ("payload", "a\r\nb"),
        ("headers", "K: v:w\r\n\r\n"),
        ("id", "one"),
    ];
    let stored = web.post(publish, &text).await;
    assert_eq!(stored.header("location"), "/streams/default/s/messages?published=0-1");
    assert!(
        web.post(publish, &text)
            .await
            .header("location")
            .ends_with("0-1&duplicate=1")
    );
    let binary = [("subject", "s.b"), ("payload", "AP8=\r\n"), ("encoding", "base64")];
    assert_eq!(web.post(publish, &binary).await.status, 303);
    for bad in [
        ("subject", "elsewhere"),
        ("headers", "no colon"),
        ("encoding", "base64"),
    ] {
        let reply = web
            .post(publish, &[bad, ("subject", "s.a"), ("payload", "keep this!")])
            .await;
        assert!(
            reply.status == 400 && reply.body.contains("keep this!"),
            "{bad:?}: {reply:?}"
        );
    }
    let first = api.get("s", 0, 1).await.unwrap().message.unwrap();
    assert_eq!(
        (&first.payload[..], &first.headers[0].value[..]),
        (&b"a\nb"[..], &b"v:w"[..])
    );
    assert_eq!(
        api.get("s", 0, 2).await.unwrap().message.unwrap().payload,
        &[0, 255][..]
    );
    assert_eq!(api.read_all("s").await.unwrap().len(), 2);

    create_dead_letters(&api, "s", "c", 2, "bad address").await;
    let replay = "/streams/default/s/consumers/c/replay";
    assert_eq!(web.get(replay).await.status, 405);
    for incomplete in [&[][..], &[("shard", "0")], &[("all", "")]] {
        assert_eq!(web.post(replay, incomplete).await.status, 400);
    }
    let replayed = web.post(replay, &[("shard", "0"), ("sequence", "2")]).await;
    assert_eq!(replayed.header("location"), "/streams/default/s/consumers/c?replayed=1");
    assert_eq!(dead_letter_count(&api, "s", "c").await, 1);

    // The replayed message counts only as backlog. The statistics are backlog, unacknowledged, rate and dead letters.
    let consumer = "/streams/default/s/consumers/c";
    until("the replayed message is in the backlog", async || {
        let page = web.get(consumer).await;
        let values = page.between("<dd class=\"value\">", "</dd>");
        matches!(values[..], ["1", "0", _, "1"])
    })
    .await;
    assert!(web.get(consumer).await.body.contains("Ack wait</dt><dd>30s"));
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_are_searched_sorted_and_paged() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    for (namespace, name) in [("default", "alpha"), ("default", "beta"), ("team", "alpha")] {
        let spec = v1::StreamSpec {
            namespace: namespace.into(),
            name: name.into(),
            ..Default::default()
        };
        api.create(spec).await.unwrap();
    }
    create_bucket(&api, "config").await;
    let key = |n: usize, value: &'static str| message(&format!("$KV.config.k{n:02}"), value);
    let mut writes: Vec<_> = (0..70).map(|n| key(n, "old")).collect();
    writes.push(key(1, "new"));
    writes.push(v1::Message {
        headers: vec![v1::Header {
            name: "KV-Operation".into(),
            value: "DEL".into(),
        }],
        ..key(0, "")
    });
    api.publish("KV_config", writes).await.unwrap();

    for (stream, consumer) in [("KV_config", "second"), ("beta", "first")] {
        create_consumer(&api, stream, consumer, "").await;
    }

    // The first request collects a snapshot, which therefore includes everything above.
    for (query, expected) in [
        (
            "",
            &["default/KV_config", "default/alpha", "default/beta", "team/alpha"][..],
        ),
        ("q=ALP", &["default/alpha", "team/alpha"]),
        ("q=alp&namespace=team", &["team/alpha"]),
        ("size=3&page=2", &["team/alpha"]),
        ("size=3&page=99", &["team/alpha"]),
        ("sort=messages&size=1", &["default/KV_config"]),
        ("q=nothing", &[]),
    ] {
        let page = web.get(&format!("/streams?{query}")).await;
        assert_eq!(
            page.between("class=\"name\" href=\"/streams/", "\""),
            expected,
            "{query}"
        );
    }
    let consumers = web.get("/consumers").await;
    let expected = ["beta/consumers/first", "KV_config/consumers/second"];
    assert_eq!(
        consumers.between("class=\"name\" href=\"/streams/default/", "\""),
        expected
    );
    let keys = "/streams/default/KV_config/keys";
    assert_eq!(web.get("/buckets").await.link("config").as_deref(), Some(keys));
    let expected: Vec<_> = (1..70).map(|n| format!("k{n:02}")).collect();
    assert_eq!(all_pages(&web, keys, "Next", "subject").await, expected);
    assert_eq!(
        all_pages(&web, &format!("{keys}?filter=k01"), "Next", "preview").await,
        ["new"]
    );
    // A stream can be opened before it is in a snapshot.
    api.create_simple("fresh", 1).await;
    assert_eq!(web.get("/streams/default/fresh").await.status, 200);
}
