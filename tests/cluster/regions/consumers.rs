//! Consumers follow their stream's mirror through planned promotions, forced promotions and failbacks.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::wire::v1::MirrorRole;
use serde_json::Value;

use super::multi_node::{region, wait_until_linked};
use super::{create_mirror, eventually, has_role, links, wait_for, wait_for_output};
use crate::regions::forwarding::Region;
use crate::regions::mirrors::{ALL, publish, two_regions};

const JOBS: &str = "jobs";

/// Acknowledges `count` messages, waits for each confirmation, and returns their payloads.
async fn work(region: &Region, count: usize) -> BTreeSet<String> {
    let client = region.client();
    let open = async || client.consumer(JOBS, "w").prefetch(1).open().await;
    let mut worker = eventually("the consumer opens", open).await;
    let mut done = BTreeSet::new();
    for _ in 0..count {
        let job = tokio::time::timeout(crate::harness::TIMEOUT, worker.next()).await;
        let job = job.unwrap().unwrap().unwrap();
        done.insert(String::from_utf8(job.payload.to_vec()).unwrap());
        job.ack_confirmed().await.unwrap();
    }
    worker.close().await.unwrap();
    done
}

/// Waits until a region's copy of the consumer has the given number of acks.
async fn wait_for_acks(region: &Region, acks: u64) {
    let count = async || {
        let consumer = region.client().get_consumer(JOBS, "w").await.ok()?;
        Some(consumer.shards.iter().map(|shard| shard.acknowledged).sum::<u64>())
    };
    wait_for("the acks are mirrored", count, |count| *count == Some(acks)).await;
}

fn names(payloads: &[&str]) -> BTreeSet<String> {
    payloads.iter().map(|payload| (*payload).to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_redelivers_no_confirmed_ack() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs --shards 2");
    eu.says("consumer create jobs w");
    publish(&eu.client(), JOBS, (0..30).map(|n| n.to_string())).await;
    create_mirror(&us.node, JOBS, "eu").await;
    wait_for_output(&us.node, "mirror status jobs", "consumers: 1 followed").await;

    let mut done = BTreeSet::new();
    for (writer, next) in [(&eu, &us), (&us, &eu)] {
        done.extend(work(writer, 10).await);
        let promoted = next.client().promote_mirror(JOBS, false).await.unwrap();
        assert_eq!(promoted.role(), MirrorRole::Writer);
        let redirected = writer.client().consumer(JOBS, "w").open().await;
        redirected
            .expect("the former writer redirects the session")
            .close()
            .await
            .unwrap();
    }
    done.extend(work(&eu, 10).await);
    assert_eq!(done.len(), 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_under_load_keeps_every_confirmed_ack() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs");
    eu.says("consumer create jobs w");
    publish(&eu.client(), JOBS, (0..20_000).map(|n| n.to_string())).await;
    create_mirror(&us.node, JOBS, "eu").await;
    us.wait_for_messages(JOBS, 20_000).await;

    let (client, acks, is_promoted) = (eu.client(), std::cell::Cell::new(0), std::cell::Cell::new(false));
    let ack_until_sealed = async {
        // The former writer forwards these calls after the promotion.
        while !is_promoted.get()
            && let Ok(pulled) = client.pull(JOBS, "w", 1, Duration::ZERO).await
            && let [one] = &pulled[..]
            && client.settle(&[one.to_ack()]).await.is_ok_and(|stale| stale.is_empty())
        {
            acks.set(acks.get() + 1);
        }
        acks.get()
    };
    let promote = async {
        wait_for("the worker runs", async || acks.get(), |acks| *acks > 0).await;
        us.client().promote_mirror(JOBS, false).await.unwrap();
        is_promoted.set(true);
    };
    let (confirmed, ()) = tokio::join!(ack_until_sealed, promote);
    let consumer = us.client().get_consumer(JOBS, "w").await.unwrap();
    assert!(consumer.shards[0].ack_floor > confirmed, "{confirmed}: {consumer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_survive_a_forced_promotion_and_a_diverged_failback() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs --retention interest");
    eu.says("consumer create jobs w");
    eu.says("pub jobs a");
    eu.says("pub jobs b");
    create_mirror(&us.node, JOBS, "eu").await;
    assert_eq!(work(&eu, 1).await, names(&["a"]));
    wait_for_acks(&us, 1).await;

    us.says("gateway pause eu");
    eu.says("pub jobs only-eu");
    assert_eq!(work(&eu, 2).await, names(&["b", "only-eu"]));
    wait_for_output(&us.node, "mirror promote jobs --force --yes", "written here").await;
    us.says("pub jobs c");
    us.says("pub jobs d");
    assert_eq!(work(&us, 2).await, names(&["b", "c"]), "the ack of b was not mirrored");

    us.says("gateway resume eu");
    has_role(&eu.node, JOBS, MirrorRole::Fenced).await;
    let said = wait_for_output(&eu.node, "mirror failback jobs --yes", "written here").await;
    assert_eq!(work(&eu, 1).await, names(&["d"]), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_tokens_survive_a_forced_promotion_only_with_their_messages() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs --retention interest --shards 2");
    eu.says("consumer create jobs w --ack-wait 10m");
    create_mirror(&us.node, JOBS, "eu").await;
    wait_for_output(&us.node, "mirror status jobs", "consumers: 1 followed").await;
    let publish_and_pull = async |region: &Region, count: usize| {
        let (client, mut acks) = (region.client(), Vec::new());
        crate::consumers::publish(&client, 0..7).await;
        while acks.len() < count {
            let pulled = client.pull(JOBS, "w", 100, crate::harness::TIMEOUT).await.unwrap();
            assert!(!pulled.is_empty());
            acks.extend(pulled.iter().map(|one| one.to_ack()));
        }
        acks
    };
    let mirrored = publish_and_pull(&eu, 7).await;
    us.wait_for_messages(JOBS, 7).await;
    us.says("gateway pause eu");
    let lost = publish_and_pull(&eu, 7).await;
    wait_for_output(&us.node, "mirror promote jobs --force --yes", "written here").await;
    let new = publish_and_pull(&us, 14).await;

    let stale = us.client().settle(&[lost, mirrored].concat()).await.unwrap();
    assert_eq!(stale, [0, 1, 2, 3, 4, 5, 6]);
    // The second shard deletes messages again once it has compared its consumers with the first.
    us.wait_for_messages(JOBS, 7).await;
    assert!(us.client().settle(&new).await.unwrap().is_empty());
    us.wait_for_messages(JOBS, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_conflicts_and_follows_removals() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs");
    eu.says("pub jobs a");
    create_mirror(&us.node, JOBS, "eu").await;
    us.wait_for_messages(JOBS, 1).await;
    us.says("consumer create jobs w");
    eu.says("consumer create jobs w");
    eu.says("consumer create jobs other");
    wait_for_output(&us.node, "mirror status jobs", "conflict: consumer w of eu").await;
    assert_eq!(work(&us, 1).await, names(&["a"]), "the local consumer keeps working");

    us.says("consumer rm jobs w --yes");
    wait_for_output(&us.node, "mirror status jobs", "consumers: 2 followed, up to date").await;
    wait_for_acks(&us, 0).await;
    eu.says("consumer rm jobs other --yes");
    wait_for_output(&us.node, "mirror status jobs", "consumers: 1 followed, up to date").await;
    let status: Value = serde_json::from_str(&us.says("mirror status jobs --format json")).unwrap();
    assert_eq!(status["consumers"]["conflicts"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_reports_an_unresponsive_writer() {
    let (eu, us) = two_regions().await;
    eu.says("stream create jobs");
    create_mirror(&us.node, JOBS, "eu").await;
    wait_for_output(&us.node, "mirror status jobs", "0 followed, up to date").await;
    eu.node.pause();
    let said = us.says("mirror promote jobs");
    assert!(said.contains("has not responded") && said.contains("--force"), "{said}");
    assert!(!super::status(&us.node, JOBS).await.promoting);
    eu.node.resume();
}

/// The writer's link is connected to the node that fails, and the promoted stream's shards may change their leaders.
#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_survives_the_loss_of_a_node() {
    let ((eu, eu_address), (mut us, us_address)) = tokio::join!(region("eu", 1), region("us", 3));
    for (here, name, address) in [(&eu, "us", us_address), (&us, "eu", eu_address)] {
        let line = format!("gateway add {name} --url {address} --allow {ALL}");
        wait_for_output(&here[0], &line, "rights here").await;
    }
    wait_until_linked(&eu, &us).await;
    wait_until_linked(&us, &eu).await;
    for line in [
        "stream create jobs --shards 2",
        "consumer create jobs w",
        "pub jobs before",
    ] {
        eu[0].cli_output(line);
    }
    wait_for_output(&us[0], "mirror create jobs --from eu --replicas 3", " follows ").await;
    wait_for_output(&us[0], "mirror status jobs", "consumers: 1 followed").await;
    us.wait().settled().await;
    assert!(eu[0].cli_output("consume jobs w --ack").contains("before"));

    let address = links(&eu[0]).await.remove(0).address;
    let linked = (0..3).find(|at| us[*at].options.flags.contains(&address)).unwrap();
    us.kill(linked).await;
    let survivor = &us[(linked + 1) % 3];
    let promote = async || {
        let said = survivor.cli_output("mirror promote jobs");
        assert!(!said.contains("unable to mirror"), "{said}");
        said
    };
    let is_writer = |said: &String| said.contains("written here") || said.contains("already the writer");
    wait_for("the promotion", promote, is_writer).await;
    wait_for_output(survivor, "pub jobs after", "sequence").await;
    let said = survivor.cli_output("consume jobs w --ack");
    assert!(said.contains("after") && !said.contains("before"), "{said}");
}
