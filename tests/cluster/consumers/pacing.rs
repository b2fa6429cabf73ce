//! Consumer rate limits and replay pacing.

use std::time::{Duration, Instant};

use mainstem::client::Consumer;

use super::{client_of, publish, says, stream};
use crate::harness::{Node, Options, random_bytes};

/// Acknowledges `count` messages and returns the elapsed time.
async fn take(consumer: &mut Consumer, count: usize) -> Duration {
    let begun = Instant::now();
    for _ in 0..count {
        let message = consumer.next().await.unwrap().unwrap();
        assert_eq!(message.attempt(), 1);
        message.ack();
    }
    begun.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_is_shared_by_all_clients() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    let publisher = client.publisher("jobs").open().await.unwrap();
    for n in 0..100 {
        let payload = random_bytes(10_000);
        let subject = if n % 2 == 0 { "jobs.even" } else { "jobs.odd" };
        publisher.send(subject, &payload).await.unwrap();
    }
    publisher.close().await.unwrap();
    let said = says(&node, "consumer create jobs all --rate-limit 200kB");
    assert!(said.contains("B/s"), "{said}");
    says(&node, "consumer create jobs half --rate-limit 200kB --filter jobs.even");
    let clients = async |name: &str| {
        let one = client.consumer("jobs", name).open().await.unwrap();
        (one, client.consumer("jobs", name).open().await.unwrap())
    };
    let ((mut one, mut two), (mut third, mut fourth)) = (clients("all").await, clients("half").await);
    // The split between the two clients is unspecified, so count their messages together.
    let both = async |one: &mut Consumer, two: &mut Consumer, count: usize| {
        let begun = Instant::now();
        for _ in 0..count {
            let message = tokio::select! { m = one.next() => m, m = two.next() => m };
            let message = message.unwrap().unwrap();
            assert_eq!(message.attempt(), 1);
            message.ack();
        }
        begun.elapsed().as_secs_f64()
    };
    let (all, half) = tokio::join!(both(&mut one, &mut two, 100), both(&mut third, &mut fourth, 50));
    assert!((4.0..9.0).contains(&all), "a megabyte took {all} s");
    assert!((2.0..5.0).contains(&half), "half a megabyte took {half} s");

    says(&node, "consumer edit jobs all --rate-limit 0");
    says(&node, "consumer reset jobs all --yes");
    let quick = both(&mut one, &mut two, 100).await;
    assert!(quick < 3.0, "without a limit it took {quick} s");
}

#[tokio::test(flavor = "multi_thread")]
async fn original_replay_preserves_message_timing() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(1, 1)).await.unwrap();
    publish(&client, 0..10).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    publish(&client, 10..11).await;
    publish(&client, 14..15).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    publish(&client, 21..22).await;
    says(&node, "consumer create jobs slow --replay original");
    says(
        &node,
        "consumer create jobs keyed --replay original --sharing keyed --filter jobs.0",
    );
    for (name, counts) in [("slow", [10, 2, 1]), ("keyed", [2, 1, 1])] {
        let mut consumer = client.consumer("jobs", name).open().await.unwrap();
        for (at, count) in counts.into_iter().enumerate() {
            let took = take(&mut consumer, count).await.as_secs_f64();
            match at {
                0 => assert!(took < 1.0, "{name}: the first {count} took {took} s"),
                _ => assert!((1.5..3.5).contains(&took), "{name}: the next {count} took {took} s"),
            }
        }
        consumer.close().await.unwrap();
    }
    says(&node, "consumer reset jobs slow --yes");
    says(&node, "consumer edit jobs slow --replay instant");
    let mut consumer = client.consumer("jobs", "slow").open().await.unwrap();
    let took = take(&mut consumer, 13).await;
    assert!(took < Duration::from_millis(1_500), "{took:?}");
}
