//! Sessions in which the server manages credit and key order.

use std::time::Duration;

use mainstem::protocol::v1;
use mainstem::protocol::v1::decoded_service_client::DecodedServiceClient;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use crate::harness::{Node, Options};

struct Worker {
    requests: mpsc::Sender<v1::WorkRequest>,
    jobs: tonic::Streaming<v1::Job>,
}

impl Worker {
    async fn open(node: &Node) -> Self {
        let (requests, receiver) = mpsc::channel(8);
        let open = Some(v1::WorkOpen {
            stream: "s".into(),
            consumer: "w".into(),
            concurrency: 8,
            ..Default::default()
        });
        requests.send(v1::WorkRequest { open, result: None }).await.unwrap();
        let mut client = DecodedServiceClient::connect(format!("http://{}", node.client_addr()))
            .await
            .unwrap();
        let jobs = client.work(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        Self { requests, jobs }
    }

    /// Returns the ID of the next job, which must have this sequence and attempt.
    async fn expect(&mut self, expected: (u64, u32)) -> u64 {
        let job = timeout(Duration::from_secs(60), self.jobs.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!((job.message.unwrap().sequence, job.attempt), expected);
        job.id
    }

    async fn finish(&self, id: u64, error: Option<&str>) {
        let result = Some(v1::JobResult {
            id,
            error: error.map(str::to_owned),
            ..Default::default()
        });
        self.requests
            .send(v1::WorkRequest { open: None, result })
            .await
            .unwrap();
    }

    async fn close(mut self) {
        drop(self.requests);
        while self.jobs.message().await.unwrap().is_some() {}
    }
}

async fn start(consumer: &str) -> Node {
    let node = Node::start(Options::plain()).await;
    node.cli_output("stream create s --subjects s.*");
    for line in [
        &format!("consumer create s w {consumer}"),
        "pub s.a 1",
        "pub s.a 2",
        "pub s.b 3",
    ] {
        node.cli_output(line);
    }
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_failing_jobs_keep_the_order_of_their_key() {
    let node = start("--sharing keyed --ack-wait 3s --max-deliver 2").await;
    let mut worker = Worker::open(&node).await;
    let (first, other_key) = (worker.expect((1, 1)).await, worker.expect((3, 1)).await);
    worker.finish(other_key, None).await;
    node.cli_output("consumer edit s w --description edited");
    assert!(timeout(Duration::from_secs(5), worker.jobs.message()).await.is_err());
    worker.finish(first, Some("busy")).await;
    let retry = worker.expect((1, 2)).await;
    worker.finish(retry, Some("bank is down")).await;
    worker.expect((2, 1)).await;
    worker.close().await;
    assert!(node.cli_output("consumer dlq ls s w").contains("bank is down"));
    let mut next = Worker::open(&node).await;
    let id = next.expect((2, 1)).await;
    next.finish(id + 1, None).await;
    assert_eq!(
        next.jobs.message().await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn result_from_before_a_reset_acknowledges_nothing() {
    let node = start("--sharing exclusive").await;
    let mut worker = Worker::open(&node).await;
    let id = worker.expect((1, 1)).await;
    node.cli_output("consumer reset s w --yes");
    worker.finish(id, None).await;
    worker.expect((1, 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_without_a_text_is_retried() {
    let node = start("--sharing exclusive --backoff 10ms").await;
    let mut worker = Worker::open(&node).await;
    let id = worker.expect((1, 1)).await;
    worker.finish(id, Some("")).await;
    let id = worker.expect((1, 2)).await;
    worker.finish(id, None).await;
    worker.expect((2, 1)).await;
    worker.close().await;
}
