//! Slow, one-way and flapping links between two regions under load.

use std::time::Duration;

use mainstem::wire::v1::{self, LinkState, MirrorRole};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{
    Mirrored, ORDERS, Wan, create, create_mirror, eventually, follows, grows, has_role, links_are, publish_bulk,
    status, two_regions_with_wan, two_shards, wait_for,
};
use crate::harness::net::{Flow, Link};
use crate::harness::{Node, TIMEOUT, seed};
use crate::regions::forwarding::spec;

/// Longer than the 10 s without data after which a mirror reopens its feed.
const LONG_CUT: Duration = Duration::from_secs(12);

fn delayed(milliseconds: u64) -> Link {
    Link {
        delay: Duration::from_millis(milliseconds),
        ..Link::default()
    }
}

/// Starts load on `orders`, which eu writes and us mirrors. The publishers follow the writer.
async fn mirrored(eu: &Node, us: &Node, seed: u64) -> Mirrored {
    let stream = create(eu, two_shards(ORDERS)).await;
    create_mirror(us, ORDERS, "eu").await;
    let both = [eu.client_addr(), us.client_addr()];
    let load = Mirrored::start(&stream, seed, &both, (&both[1..], &[]));
    follows(us, eu, ORDERS).await;
    load
}

/// Retries a planned promotion until this region is the writer.
async fn promote(node: &Node) {
    let request = v1::PromoteMirrorRequest {
        name: ORDERS.into(),
        ..Default::default()
    };
    eventually("the promotion completes", async || {
        match node.api().await.gateway().promote_mirror(request.clone()).await {
            // A promotion continues after its request has timed out.
            Err(refused) if status(node, ORDERS).await.role() != MirrorRole::Writer => {
                println!("not promoted: {}", refused.message());
                Err(refused)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    })
    .await;
}

async fn assert_survives_long_cut(test: &str, from_eu: Flow, from_us: Flow) {
    let (eu, us, wan) = two_regions_with_wan().await;
    let (eu, us) = (&eu.node, &us.node);
    let load = mirrored(eu, us, seed(test)).await;
    wan.set_each(from_eu.into(), from_us.into());
    tokio::time::sleep(LONG_CUT).await;
    // Both sides detect a one-way cut, because either requests or responses are lost.
    links_are(eu, LinkState::Down).await;
    links_are(us, LinkState::Down).await;
    if from_eu == Flow::Held {
        let says_so = |mirror: &v1::Mirror| {
            let mut shards = mirror.shards.iter();
            shards.all(|shard| shard.behind_us.is_none() && !shard.problem.is_empty())
        };
        wait_for(
            "the mirror reports the outage",
            async || status(us, ORDERS).await,
            says_so,
        )
        .await;
    }
    grows(eu, ORDERS).await;
    assert_eq!(status(us, ORDERS).await.role(), MirrorRole::Mirror);

    wan.set(Flow::Open);
    links_are(eu, LinkState::Up).await;
    links_are(us, LinkState::Up).await;
    follows(us, eu, ORDERS).await;
    load.check(us, eu).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_recovers_after_long_cut_from_its_origin() {
    assert_survives_long_cut("cut from the origin", Flow::Held, Flow::Open).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_recovers_after_long_cut_to_its_origin() {
    assert_survives_long_cut("cut from the mirror", Flow::Open, Flow::Held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_over_slow_link_loses_nothing() {
    let (eu, us, wan) = two_regions_with_wan().await;
    let (eu, us) = (&eu.node, &us.node);
    wan.set(delayed(150));
    let load = mirrored(eu, us, seed("slow promotion")).await;
    for (next, former, epoch) in [(us, eu, 2), (eu, us, 3)] {
        promote(next).await;
        assert_eq!(status(next, ORDERS).await.epoch, epoch);
        has_role(former, ORDERS, MirrorRole::Mirror).await;
        follows(former, next, ORDERS).await;
    }
    load.check(us, eu).await;
}

/// Repeatedly breaks or stalls the link. The uptime starts shorter than a failover and grows, so that a failover
/// eventually completes on any machine.
async fn flap(wan: &Wan, rng: &mut StdRng) {
    let mut open = Duration::from_millis(rng.random_range(50..300));
    loop {
        wan.set(delayed(40));
        tokio::time::sleep(open).await;
        let cut = if rng.random_bool(0.7) { Flow::Broken } else { Flow::Held };
        println!("{cut:?} after {open:?}");
        wan.set(cut);
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..400))).await;
        open = open.mul_f64(1.5);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_promotion_over_flapping_link_loses_nothing() {
    let seed = seed("flapping promotion");
    let mut rng = StdRng::seed_from_u64(seed);
    let (eu, us, wan) = two_regions_with_wan().await;
    let (eu, us) = (&eu.node, &us.node);
    let load = mirrored(eu, us, seed).await;
    for (next, former) in [(us, eu), (eu, us)] {
        tokio::select! {
            () = flap(&wan, &mut rng) => unreachable!("it never ends"),
            () = promote(next) => wan.set(Flow::Open),
        }
        has_role(former, ORDERS, MirrorRole::Mirror).await;
        follows(former, next, ORDERS).await;
    }
    load.check(us, eu).await;
}

/// Each feed sends a 2 MiB frame, which takes longer than the silence timeout even with the whole link.
#[tokio::test(flavor = "multi_thread")]
async fn mirrors_and_sources_catch_up_over_a_narrow_link() {
    let (eu, us, wan) = two_regions_with_wan().await;
    create(&eu.node, spec(ORDERS)).await;
    create_mirror(&us.node, ORDERS, "eu").await;
    us.says("stream create all --source eu:orders");
    us.says("gateway pause eu");
    publish_bulk(&eu.node, ORDERS, 2).await;
    wan.set(Link {
        bytes_per_second: Some(160 << 10),
        ..Link::default()
    });
    us.says("gateway resume eu");
    us.wait_for_messages(ORDERS, 8).await;
    us.wait_for_messages("all", 8).await;
}

/// No window update reaches the origin, so the reader receives only the data that fits in the initial window.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_read_has_several_mebibytes_in_flight() {
    let (eu, us, wan) = two_regions_with_wan().await;
    create(&eu.node, spec(ORDERS)).await;
    let client = us.client().of_cluster("eu").unwrap();
    let mut reader = client.reader(ORDERS).open().await.unwrap();
    wan.set_each(Flow::Open.into(), Flow::Held.into());
    let receive = async {
        for _ in 0..12 {
            reader.next().await.unwrap().unwrap();
        }
    };
    let ((), received) = tokio::join!(
        publish_bulk(&eu.node, ORDERS, 3),
        tokio::time::timeout(TIMEOUT, receive)
    );
    received.expect("the window is smaller than 3 MiB");
}
