//! Clients use the streams of a linked region without selecting its cluster.

use std::time::Duration;

use mainstem::client::{Bucket, BucketSettings, Client, Message, Purge};
use mainstem::wire::v1;
use serde_json::json;
use tonic::codec::CompressionEncoding;

use super::forwarding::{Region, link, share, spec};
use super::{create_mirror, eventually, wait_for, wait_for_output};
use crate::harness::batch::Record;
use crate::harness::http::Http;
use crate::harness::messages::message_of;

const JOBS: &str = "jobs";
const LEASE: Duration = Duration::from_secs(60);
const RIGHTS: &str = "read,publish,mirror,take-over";

/// Starts two regions without the `admin` right. eu has the stream `jobs` and the bucket `b`.
async fn regions() -> (Region, Region) {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    let client = eu.client();
    client
        .create_bucket("b", BucketSettings::new().history(5))
        .await
        .unwrap();
    client.create_stream(spec(JOBS)).await.unwrap();
    link(&eu, &us, RIGHTS).await;
    (eu, us)
}

fn consumer(name: &str) -> v1::ConsumerSpec {
    v1::ConsumerSpec {
        name: name.into(),
        ..Default::default()
    }
}

async fn value(bucket: &Bucket, key: &str) -> Option<String> {
    let entry = bucket.get(key).await.unwrap()?;
    Some(String::from_utf8(entry.value?.to_vec()).unwrap())
}

async fn pull_and_settle(client: &Client, name: &str) {
    let pulled = client.pull(JOBS, name, 1, Duration::from_secs(10)).await.unwrap();
    assert!(client.settle(&[pulled[0].to_ack()]).await.unwrap().is_empty());
}

/// Uses eu's stream and bucket through us, and checks the effects in eu.
async fn use_from_us(eu: &Region, us: &Region) {
    let (there, here) = (eu.client(), us.client());
    // A generated stub follows no redirects. This one names only the subject, and compresses its request.
    let address = format!("http://{}", us.node.client_addr());
    let stub = v1::publish_service_client::PublishServiceClient::connect(address).await;
    let mut stub = stub.unwrap().send_compressed(CompressionEncoding::Gzip);
    let request = v1::PublishRequest {
        messages: vec![message_of(&Record::new(JOBS, "first"))],
        ..Default::default()
    };
    eventually("the publish is forwarded", async || stub.publish(request.clone()).await).await;
    let publisher = here.publisher(JOBS).open().await.unwrap();
    publisher
        .publish(&Message::new(JOBS, "second"))
        .await
        .unwrap()
        .await
        .unwrap();
    publisher.close().await.unwrap();
    assert_eq!(here.get_stream(JOBS).await.unwrap().written_in, "eu");

    here.create_consumer(JOBS, consumer("new")).await.unwrap();
    pull_and_settle(&here, "new").await;
    let mut worker = here.consumer(JOBS, "new").open().await.unwrap();
    worker.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();
    worker.close().await.unwrap();
    for client in [&here, &there] {
        assert_eq!(
            client.get_consumer(JOBS, "new").await.unwrap().shards[0].acknowledged,
            2
        );
    }
    here.delete_consumer(JOBS, "new").await.unwrap();
    assert!(there.get_consumer(JOBS, "new").await.unwrap_err().is_not_found());
    let missing = here.consumer(JOBS, "new").open().await.err().unwrap();
    assert_eq!(missing.reason, "CONSUMER_NOT_FOUND");

    let (near, far) = (here.bucket("b"), there.bucket("b"));
    near.create("own", "1").await.unwrap();
    assert_eq!(value(&us.client().bucket("b"), "own").await.as_deref(), Some("1"));
    near.purge("own").await.unwrap();
    assert_eq!(far.history("own").await.unwrap().len(), 1);
    let lock = near.lock("lock", LEASE).await.unwrap();
    assert!(far.try_lock("lock", LEASE, Duration::ZERO).await.unwrap().is_none());
    lock.release().await.unwrap();
    Box::pin(use_key_value_service(us, &far)).await;
}

async fn use_key_value_service(us: &Region, far: &Bucket) {
    let http = Http::new(us.node.client_addr());
    let (create, path) = (http.header("if-none-match", "*"), "/v1/kv/b/plain");
    for _ in 0..2 {
        create.send("PUT", path, "1").await.unwrap().ok();
        assert_eq!(value(far, "plain").await.as_deref(), Some("1"));
        let current = http.get(path).await;
        assert_eq!(current.text(), "1");
        let etag = current.header("etag").unwrap();
        let foreign = http.header("if-match", format!("\"0-{}", etag.split_once('-').unwrap().1));
        assert_eq!(foreign.send("DELETE", path, "").await.unwrap().status, 412);
        http.header("if-match", etag)
            .send("DELETE", path, "")
            .await
            .unwrap()
            .ok();
        assert_eq!(http.get(path).await.reason(), "KEY_NOT_FOUND");
    }
    // A mirror that cannot catch up rejects the default consistency, and HTTP clients follow no redirects.
    http.get("/v1/kv/b?consistency=writer").await.ok();
    let path = "/v1/kv/b?watch=plain&consistency=writer";
    let mut watch = http.open("GET", path, "").await.unwrap();
    assert_eq!(watch.status, 200);
    assert!(watch.chunk().await.unwrap().is_some());

    let mut request = json!({"bucket": "b", "key": "plain"});
    request["lockId"] = http.call("KeyValueService/AcquireLock", &request).await.ok()["lockId"].take();
    assert!(far.try_lock("plain", LEASE, Duration::ZERO).await.unwrap().is_none());
    http.call("KeyValueService/RenewLock", &request).await.ok();
    http.call("KeyValueService/ReleaseLock", &request).await.ok();
    assert_eq!(value(far, "plain").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn region_without_a_copy_serves_shared_streams_within_the_rights() {
    let (eu, us) = regions().await;
    let (here, explicit) = (us.client(), us.client().of_cluster("eu").unwrap());
    let denied = explicit.create_consumer(JOBS, consumer("w")).await.unwrap_err();
    assert_eq!(denied.reason, "REMOTE_DENIED", "the link does not share names yet");
    share(&eu, &us, "names");
    use_from_us(&eu, &us).await;
    for (line, words) in [
        ("stream info jobs", "jobs is in cluster eu"),
        ("sub jobs", "second"),
        ("consumer create jobs worker", "worker"),
        ("consumer ls jobs", "worker"),
        ("consume jobs worker", "second"),
        ("stream rm jobs --yes", "--cluster eu"),
        ("stream purge jobs --yes", "--cluster eu"),
    ] {
        let output = us.says(line);
        assert!(output.contains(words), "{line}: {output}");
    }

    for (stream, filter) in [("KV_b", ""), ("KV_b", "$KV.b.>"), (JOBS, JOBS)] {
        let purge = Purge {
            filter: filter.into(),
            ..Purge::default()
        };
        let denied = explicit.purge_stream(stream, purge).await.unwrap_err();
        assert_eq!(denied.reason, "REMOTE_DENIED", "{stream} {filter}");
    }
    eu.says("gateway add us --allow read");
    assert_eq!(
        here.bucket("b").put("k", "1").await.unwrap_err().reason,
        "REMOTE_DENIED"
    );
    eu.says("gateway pause us");
    assert_eq!(here.get_stream(JOBS).await.unwrap_err().reason, "CLUSTER_UNREACHABLE");
}

#[tokio::test(flavor = "multi_thread")]
async fn lagging_mirror_uses_the_writer_and_serves_local_reads_in_an_outage() {
    let (eu, us) = regions().await;
    let (there, here) = (eu.client(), us.client());
    let (far, near) = (there.bucket("b"), here.bucket("b"));
    far.put("k", "mirrored").await.unwrap();
    there.create_consumer(JOBS, consumer("w")).await.unwrap();
    eu.says("pub jobs mirrored");
    create_mirror(&us.node, JOBS, "eu").await;
    create_mirror(&us.node, "KV_b", "eu").await;
    wait_for_output(&us.node, "mirror status jobs", "consumers: 1 followed").await;
    wait_for(
        "the value is mirrored",
        async || value(&near, "k").await,
        Option::is_some,
    )
    .await;
    us.wait_for_messages(JOBS, 1).await;
    // Without the `mirror` right, the mirrors stop receiving changes.
    eu.says("gateway add us --allow read,publish");

    // Conditional writes and pulls also work on a link that does not share names.
    far.delete("k", None).await.unwrap();
    assert_eq!(value(&near, "k").await, None);
    let mirrored = us.client().with_consistency(v1::Consistency::Local).bucket("b");
    assert_eq!(value(&mirrored, "k").await.as_deref(), Some("mirrored"));
    us.client().bucket("b").create("k", "latest").await.unwrap();
    let lock = far.lock("lock", LEASE).await.unwrap();
    let attempt = tokio::time::timeout(LEASE / 2, near.try_lock("lock", LEASE, Duration::ZERO));
    assert!(attempt.await.unwrap().unwrap().is_none());
    lock.release().await.unwrap();
    pull_and_settle(&here, "w").await;

    share(&eu, &us, "names");
    use_from_us(&eu, &us).await;
    assert_eq!(value(&near, "k").await.as_deref(), Some("latest"));
    let local = here.of_cluster("us").unwrap();
    local.create_consumer(JOBS, consumer("local")).await.unwrap();

    eu.says("gateway pause us");
    assert_eq!(near.get("k").await.unwrap_err().reason, "CLUSTER_UNREACHABLE");
    assert_eq!(value(&mirrored, "k").await.as_deref(), Some("mirrored"));
    assert_eq!(
        near.lock("lock", LEASE).await.unwrap_err().reason,
        "CLUSTER_UNREACHABLE"
    );
    pull_and_settle(&here, "local").await;
    assert!(here.create_consumer(JOBS, consumer("w")).await.unwrap().1);
    let unknown = here.create_consumer(JOBS, consumer("other")).await.unwrap_err();
    assert_eq!(unknown.reason, "CLUSTER_UNREACHABLE");

    here.promote_mirror("KV_b", true).await.unwrap();
    near.put("k", "promoted").await.unwrap();
}
