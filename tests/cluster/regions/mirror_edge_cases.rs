//! Mirror edge cases: a start position beyond the tail, conflicting subjects, detached streams, and a floor inside a
//! batch.

use mainstem::client::{BucketSettings, Message};
use mainstem::wire::v1;

use crate::harness::batch::{Codec, Record, encode};
use crate::harness::{TIMEOUT, until};
use crate::regions::forwarding::spec;
use crate::regions::mirrors::{publish, two_regions};

#[tokio::test(flavor = "multi_thread")]
async fn consumer_cannot_start_beyond_the_mirror_tail() {
    let (eu, us) = two_regions().await;
    eu.client().create_stream(spec("orders")).await.unwrap();
    publish(&eu.client(), "orders", (0..5).map(|n| n.to_string())).await;
    us.says("mirror create orders --from eu");
    us.wait_for_messages("orders", 5).await;
    let said = us.says("consumer create orders late --from 7 --timeout 2s");
    assert!(said.contains("has not reached that position"), "{said}");
    us.says("consumer create orders next --from 6");
    assert_eq!(us.client().list_consumers("orders").await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_with_conflicting_subjects_still_follows_limits() {
    let (eu, us) = two_regions().await;
    eu.says("stream create orders --max-messages 5");
    us.says("stream create returns");
    us.says("mirror create orders --from eu");
    eu.says("stream edit orders --subjects orders,returns --max-messages 500");
    until("the limit follows", async || {
        let spec = us.client().get_stream("orders").await.unwrap().spec.unwrap();
        spec.limits.unwrap().max_messages == Some(500) && !spec.subjects.contains(&"returns".into())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn detached_stream_cannot_be_mirrored() {
    let (eu, us) = two_regions().await;
    eu.says("stream create orders");
    us.says("mirror create orders --from eu");
    us.says("mirror detach orders --yes");
    eu.says("stream rm orders --now --yes");
    let said = eu.says("mirror create orders --from us");
    assert!(said.contains("was detached"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_receives_deletions_in_the_floor_batch() {
    let (eu, us) = two_regions().await;
    eu.says("stream create stock --subjects stock.* --max-per-subject 1");
    let put = async |keys: &[&str]| {
        let messages = keys.iter().map(|key| Message::new(format!("stock.{key}"), "x"));
        eu.client().publish("stock", messages.collect(), None).await.unwrap();
    };
    put(&["a", "b", "c"]).await;
    us.says("mirror create stock --from eu");
    us.wait_for_messages("stock", 3).await;
    for key in ["a", "c"] {
        put(&[key]).await;
        until("the copies are equal", async || {
            us.read("stock").await == eu.read("stock").await
        })
        .await;
    }
    assert!(us.says("mirror promote stock").contains("written here"));
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_at_a_mirror_reports_purged_keys() {
    let (eu, us) = two_regions().await;
    eu.client().create_bucket("b", BucketSettings::new()).await.unwrap();
    for key in ["a", "b"] {
        eu.client().bucket("b").put(key, "1").await.unwrap();
    }
    us.says("mirror create KV_b --from eu");
    us.wait_for_messages("KV_b", 2).await;
    let mut watch = us.client().bucket("b").watch(">", false).await.unwrap();
    let mut next = async || {
        let entry = tokio::time::timeout(TIMEOUT, watch.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        (entry.key, entry.value.is_some())
    };
    assert!(next().await.1 && next().await.1);
    eu.says("stream delete-message KV_b 2 --yes");
    assert_eq!(next().await, ("b".to_owned(), false));
    eu.says("stream purge KV_b --yes");
    assert_eq!(next().await, ("a".to_owned(), false));
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_deduplicates_messages_that_were_deleted_before_they_were_mirrored() {
    let (eu, us) = two_regions().await;
    let (origin, mirror) = (eu.node.api().await, us.node.api().await);
    // The first stream trims each batch immediately. In the second, an old message keeps the erased batches in place.
    for (name, options) in [("trimmed", "--retention interest"), ("erased", "--max-per-subject 1")] {
        eu.says(&format!("stream create {name} {options} --duplicate-window 10m"));
        eu.says(&format!("pub {name}.old x"));
        // The IDs need more than one page.
        let batch = |number: u64| {
            let record = |n| Record::new(name, "").id(&format!("{number}-{n}"));
            encode(&(0..9_000).map(record).collect::<Vec<_>>(), Codec::None)
        };
        let mut session = origin.session_on(name).await.unwrap();
        for number in 1..=3 {
            session.ask(number, batch(number)).await.unwrap();
        }
        us.says(&format!("mirror create {name} --from eu"));
        super::catches_up(&us.node, &eu.node, name).await;
        let said = us.says(&format!("mirror promote {name}"));
        assert!(said.contains("written here"), "{said}");

        let open = v1::PublishOpen {
            stream: name.into(),
            producer_id: Some(session.opened.producer_id),
            ..v1::PublishOpen::default()
        };
        let mut resumed = mirror.session(open).await.unwrap();
        // First the producer's retry, and then the same IDs in new batches.
        for (sequence, number) in [(3, 3), (4, 1), (5, 2), (6, 3)] {
            resumed.ask(sequence, batch(number)).await.unwrap();
        }
        assert_eq!(super::tails(&us.node, name).await, [27_002], "{name}");
    }
}
