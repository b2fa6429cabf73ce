//! The Rust side of the traces in `src/python/tests/test_tracing.py`. Usage: `trace-worker ADDRESS STREAM CONSUMER OUTPUT`.
//!
//! It copies messages to the stream `OUTPUT` until it is killed, and prints each exported span as a line of JSON. The
//! first message is processed as in a loop. The others go to a handler, where the payload selects how to publish.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use mainstem_client::{Client, Delivered, Expectations, Message, Publisher};
use opentelemetry::trace::{FutureExt as _, Status};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};

#[derive(Debug)]
struct JsonExporter;

impl SpanExporter for JsonExporter {
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        for span in spans {
            let attributes = span.attributes.iter();
            let attributes: BTreeMap<_, _> = attributes.map(|a| (a.key.as_str(), a.value.as_str())).collect();
            let line = serde_json::json!({
                "scope": span.instrumentation_scope.name(),
                "name": span.name,
                "kind": format!("{:?}", span.span_kind),
                "trace_id": span.span_context.trace_id().to_string(),
                "span_id": span.span_context.span_id().to_string(),
                "parent_span_id": span.parent_span_id.to_string(),
                "failed": matches!(span.status, Status::Error { .. }),
                "attributes": attributes,
            });
            println!("{line}");
        }
        Ok(())
    }
}

async fn forward(client: &Client, publisher: &Publisher, stream: &str, message: Message) -> Result<()> {
    match &message.payload[..] {
        b"publish" => drop(client.publish(stream, vec![message], None).await?),
        b"atomic" => drop(
            client
                .publish_atomic(stream, vec![message], Expectations::new())
                .await?,
        ),
        b"publisher" => drop(publisher.publish(&message).await?.await?),
        b"send" => publisher.send(&message.subject, &message.payload).await?,
        b"send_all" => publisher.send_all(&[message]).await?,
        b"bucket" => drop(client.bucket(stream).put("key", message.payload).await?),
        _ => bail!("unknown payload"),
    }
    Ok(publisher.flush().await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [address, stream, name, output] = &arguments[..] else {
        bail!("usage: trace-worker ADDRESS STREAM CONSUMER OUTPUT");
    };
    opentelemetry::global::set_tracer_provider(SdkTracerProvider::builder().with_simple_exporter(JsonExporter).build());

    let client = Client::connect(address).await?.with_tracing();
    let publisher = client.publisher(output).open().await?;
    let mut consumer = client.consumer(stream, name).open().await?;
    let results = consumer.output(output, Duration::ZERO).await?;

    let first = consumer.next().await?.context("the consumer was closed")?;
    let context = consumer.process_context(&first);
    let result = Message::new(output, first.payload.clone());
    results
        .publish_and_ack(first, vec![result])
        .with_context(context)
        .await?;

    let handler = async |input: &Delivered| {
        forward(&client, &publisher, output, Message::new(output, input.payload.clone())).await
    };
    Ok(consumer.run(1, handler).await?)
}
