//! Programs that were written for release 0.3.0. Only ever add to this file.

use std::sync::Arc;
use std::time::Duration;

use mainstem_client::current::{
    BucketSettings, Client, ClientError, Consumer, ConsumerConfig, Message, PubAck, RetryClass, Start, StreamConfig,
};
use mainstem_protocol::v1::publish_service_client::PublishServiceClient;
use mainstem_protocol::v1::publish_service_server::{PublishService, PublishServiceServer};
use mainstem_protocol::{message, v1};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::harness::{Node, Options};

async fn program(address: String) -> Result<(), ClientError> {
    let client = Client::connect(&address).await?;
    let (_, _): (v1::Stream, bool) = client.ensure_stream(StreamConfig::new("s").build()).await?;
    let worker = ConsumerConfig::new("w").ack_wait(Duration::from_secs(60));
    let (_, _): (v1::Consumer, bool) = client.create_consumer("s", worker.build()).await?;

    let publisher = client.publisher("s").open().await?;
    let _: PubAck = publisher
        .publish(&Message::new("s", "a").with_message_id("1"))
        .await?
        .await?;
    publisher.close().await?;
    let mut reader = client.reader("s").from(Start::Beginning).stop_at_tail().open().await?;
    assert_eq!(reader.next().await?.unwrap().payload, "a");
    let mut consumer: Consumer = client.consumer("s", "w").open().await?;
    consumer.next().await?.unwrap().ack();
    consumer.close().await?;

    client.create_bucket("b", BucketSettings::new().history(5)).await?;
    let _: u64 = client.bucket("b").put("k", "v").await?;
    let client = Client::from(mainstem_client::Client::from(client));
    let error = client
        .create_stream(message!(v1::StreamSpec { shards: 1 }))
        .await
        .unwrap_err();
    assert_eq!((error.retry, error.details.tls), (RetryClass::CannotWork, None));
    Ok(())
}

#[tokio::test]
async fn client_program_runs() {
    let node = Node::start(Options::plain()).await;
    // Spawning requires every future of the program to be `Send`.
    tokio::spawn(program(node.client_addr())).await.unwrap().unwrap();
}

struct Mock;

#[tonic::async_trait]
impl PublishService for Mock {
    type PublishSessionStream = tokio_stream::Once<Result<v1::PublishSessionResponse, Status>>;

    async fn publish(&self, request: Request<v1::PublishRequest>) -> Result<Response<v1::PublishResponse>, Status> {
        if request.get_ref().stream != "orders" {
            return Err(Status::not_found("no such stream"));
        }
        let mut response = Response::new(v1::PublishResponse::default());
        response
            .metadata_mut()
            .insert("trace", request.metadata().get("trace").unwrap().clone());
        Ok(response)
    }

    async fn publish_session(
        &self,
        request: Request<Streaming<v1::PublishSessionRequest>>,
    ) -> Result<Response<Self::PublishSessionStream>, Status> {
        assert!(request.into_inner().message().await?.is_some());
        Ok(Response::new(tokio_stream::once(Ok(Default::default()))))
    }
}

#[tokio::test]
async fn generated_client_calls_an_implementation_of_a_server_trait() -> Result<(), Status> {
    let _: &dyn PublishService<PublishSessionStream = _> = &Mock;
    let server = PublishServiceServer::from_arc(Arc::new(Mock)).max_decoding_message_size(100);
    // A client accepts any service as its transport.
    let mut client = PublishServiceClient::new(server);
    let publish = |stream: &str| message!(v1::PublishRequest { stream: stream.into() });

    let mut request = Request::new(publish("orders"));
    request.metadata_mut().insert("trace", 7.into());
    assert_eq!(client.publish(request).await?.metadata().get("trace").unwrap(), "7");
    for (stream, code) in [("other", Code::NotFound), (&"x".repeat(200), Code::OutOfRange)] {
        assert_eq!(client.publish(publish(stream)).await.unwrap_err().code(), code);
    }
    let requests = tokio_stream::once(v1::PublishSessionRequest::default());
    let mut responses = client.publish_session(requests).await?.into_inner();
    assert!(responses.message().await?.is_some());
    Ok(())
}
