//! The forms that change streams, consumers and keys.

use super::{Reply, Web, create_dead_letters, dead_letter_count, message};
use crate::harness::{Node, Options};

fn url(path: &str) -> String {
    format!("/streams/default/{path}")
}

#[track_caller]
fn check(reply: Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn destructive_actions_state_their_effect_and_need_the_name() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    api.create_simple("s", 1).await;
    let messages = ["s.a", "s.a", "s.a", "s.b", "s.b", "s.c"].map(|subject| message(subject, "x"));
    api.publish("s", messages.into()).await.unwrap();
    create_dead_letters(&api, "s", "c", 2, "").await;
    // An empty field never means "everything".
    check(
        web.submit(&url("s/purge"), &[("filter", " "), ("confirm", "s")]).await,
        400,
        "Subject filter",
    );
    check(
        web.submit(&url("s/consumers/c/reset"), &[("confirm", "c")]).await,
        400,
        "Restart at",
    );
    check(
        web.submit(&url("s/edit"), &[("replicas", "")]).await,
        400,
        "Replicas: expected",
    );

    let count = async || api.read_all("s").await.unwrap().len();
    let none = ("", "");
    for (path, field, name, effect, left) in [
        ("s/consumers/c/reset", ("start", "4"), "c", "2 dead letters", 6),
        ("s/consumers/c/edit", ("inactive_us", "1h"), "c", "inactive for 1h", 6),
        ("s/consumers/c/delete", none, "c", "0 dead letters", 6),
        ("s/edit", ("limits.max_messages", "5"), "s", "newest 5 messages", 5),
        ("s/messages/0/6/delete", none, "s", "message 6 of shard 0", 4),
        ("s/purge", ("filter", "s.b"), "s", "currently 2 messages", 2),
        ("s/purge", ("filter", ">"), "s", "every message in the stream", 0),
    ] {
        let (path, before) = (url(path), count().await);
        check(web.submit(&path, &[field]).await, 200, effect);
        check(web.submit(&path, &[field, ("confirm", "other")]).await, 400, effect);
        assert_eq!(count().await, before, "{path}");
        check(web.submit(&path, &[field, ("confirm", name)]).await, 303, "");
        crate::harness::until(&path, async || count().await == left).await;
    }
    assert_eq!(web.get(&url("s/consumers/c")).await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_forms_change_nothing() {
    let node = Node::start(Options::plain()).await;
    let (api, web) = (node.api().await, Web::of(&node));
    let create = async || {
        check(web.submit("/buckets/new", &[("name", "b")]).await, 303, "");
        check(
            web.submit(&url("KV_b/keys/new"), &[("key", "k"), ("payload", "v")])
                .await,
            303,
            "",
        );
        create_dead_letters(&api, "KV_b", "c", 1, "").await;
    };
    create().await;
    let mut forms = Vec::new();
    for (name, paths) in [
        ("KV_b", "edit purge delete messages/0/1/delete"),
        ("c", "consumers/c/edit consumers/c/reset consumers/c/delete"),
        ("k", "keys/edit?key=k keys/delete?key=k"),
    ] {
        for path in paths.split(' ').map(|path| url(&format!("KV_b/{path}"))) {
            forms.push((name, web.version(&path).await, path));
        }
    }
    // The new objects have the same names and revisions.
    check(web.submit(&url("KV_b/delete"), &[("confirm", "KV_b")]).await, 303, "");
    create().await;
    for (name, version, path) in forms {
        let form = [
            ("version", version.as_str()),
            ("confirm", name),
            ("filter", ">"),
            ("start", "end"),
        ];
        check(web.post(&path, &form).await, 409, "has changed since");
    }
    check(web.submit(&url("KV_b/keys/new"), &[("key", "k")]).await, 409, "");
    check(web.get(&url("KV_b/keys/edit?key=*")).await, 400, "Invalid key");
    assert_eq!(api.read_all("KV_b").await.unwrap().len(), 1);
    assert_eq!(dead_letter_count(&api, "KV_b", "c").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_values_are_named_and_kept() {
    let node = Node::start(Options::plain()).await;
    let web = Web::of(&node);
    for (name, value, error) in [
        ("limits.max_age_us", "7", "Maximum age: expected a duration"),
        ("limits.max_bytes", "1,5GiB", "Size per shard: "),
        ("shards", "4294967297", "Shards: the number is too large"),
        ("subjects", "a,b", "Subjects: separate the values with spaces"),
        ("replicas", "99", "Replicas"),
    ] {
        let reply = web.submit("/streams/new", &[("name", "s"), (name, value)]).await;
        assert!(reply.body.contains(&format!("value=\"{value}\"")), "{reply:?}");
        check(reply, 400, error);
    }
    assert_eq!(web.get(&url("s")).await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn subjects_of_a_bucket_are_not_editable() {
    let node = Node::start(Options::plain()).await;
    let web = Web::of(&node);
    web.submit("/buckets/new", &[("name", "b")]).await;
    web.submit("/streams/new", &[("name", "s")]).await;
    for (path, has_field) in [("KV_b/edit", false), ("s/edit", true)] {
        let form = web.get(&url(path)).await;
        assert_eq!(form.body.contains("name=\"subjects\""), has_field, "{path}");
        check(form, 200, "name=\"description\"");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_is_found_by_a_part_and_keeps_its_headers() {
    let node = Node::start(Options::plain()).await;
    let web = Web::of(&node);
    node.cli_output("kv create b");
    node.cli_output("kv put b shop.theme dark");
    node.cli_output("pub $KV.b.shop.currency EUR --header source:import");
    let found = web.get(&url("KV_b/keys?filter=Curr")).await.body;
    assert!(
        found.contains("shop.currency") && !found.contains("shop.theme"),
        "{found}"
    );

    let fields = [("payload", "CHF"), ("encoding", "text")];
    check(
        web.submit(&url("KV_b/keys/edit?key=shop.currency"), &fields).await,
        303,
        "",
    );
    let stored = node.api().await.read_all("KV_b").await.unwrap();
    let edited = &stored.last().unwrap().record;
    assert_eq!(
        (&edited.payload[..], &edited.headers[0].1[..]),
        (&b"CHF"[..], &b"import"[..])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backoff_steps_need_commas() {
    let node = Node::start(Options::plain()).await;
    node.cli_output("stream create s");
    node.cli_output("consumer create s c");
    for (steps, status, text) in [("1s 10s", 400, "with commas"), ("1s, 1m 30s", 303, "")] {
        let reply = Web::of(&node)
            .submit(&url("s/consumers/c/edit"), &[("backoff_us", steps)])
            .await;
        check(reply, status, text);
    }
}
