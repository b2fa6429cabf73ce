//! Lists that select their items, or read them a page at a time.

use mainstem::wire::v1;

use crate::harness::api::Failure;
use crate::harness::{Node, Options};

#[tokio::test(flavor = "multi_thread")]
async fn streams_are_listed_by_subject() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    for name in ["c", "a", "b"] {
        api.create_simple(name, 1).await;
    }
    let list = async |subject: &str, page_token: &str| {
        let request = v1::ListStreamsRequest {
            subject: subject.into(),
            page_size: 2,
            page_token: page_token.into(),
            ..Default::default()
        };
        let page = api.streams().list_streams(request).await?.into_inner();
        let names = page.streams.into_iter().map(|stream| stream.spec.unwrap().name);
        Ok::<_, Failure>((String::from_iter(names), page.next_page_token))
    };
    assert_eq!(list("b.eu", "").await.unwrap(), ("b".into(), String::new()));
    assert_eq!(list("d.eu", "").await.unwrap(), Default::default());
    let (first, token) = list("*.eu", "").await.unwrap();
    assert_eq!(first, "ab");
    assert_eq!(list("*.eu", &token).await.unwrap(), ("c".into(), String::new()));
    assert_eq!(list("a..b", "").await.unwrap_err().reason, "BAD_REQUEST");
}

/// The shard keeps only the first 1,000 ranges of dead letters in memory.
#[tokio::test(flavor = "multi_thread")]
async fn pages_of_dead_letters_skip_only_deleted_messages() {
    const MESSAGES: u64 = 2_400;
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let message = |sequence: u64| v1::Message {
        subject: format!("s.{}", u8::from(sequence.is_multiple_of(5))),
        ..Default::default()
    };
    for messages in Vec::from_iter((1..=MESSAGES).map(message)).chunks(1_000) {
        api.publish("s", messages.to_vec()).await.unwrap();
    }
    node.cli_output("consumer create s c --max-ack-pending 10000 --ack-wait 10m");
    let mut pulled = Vec::new();
    while pulled.len() < MESSAGES as usize {
        pulled.extend(api.pull("s", "c", 1_000).await.unwrap());
    }
    let odd = Vec::from_iter(pulled.into_iter().step_by(2));
    for letters in odd.chunks(500) {
        api.terminate(letters, "").await.unwrap();
    }
    node.cli_output("stream purge s --filter s.1 --yes");

    let mut request = v1::ListDeadLettersRequest {
        stream: "s".into(),
        name: "c".into(),
        max_messages: 333,
        ..Default::default()
    };
    let mut pages = Vec::new();
    loop {
        let page = api.consumers().list_dead_letters(request.clone()).await.unwrap();
        let page = page.into_inner();
        let sequences = page.letters.into_iter().map(|letter| letter.message.unwrap().sequence);
        pages.push(Vec::from_iter(sequences));
        request.after = page.next;
        if request.after.is_none() {
            break;
        }
    }
    let expected = Vec::from_iter((1..=MESSAGES).step_by(2).filter(|sequence| !sequence.is_multiple_of(5)));
    assert_eq!(pages, Vec::from_iter(expected.chunks(333)));
}
