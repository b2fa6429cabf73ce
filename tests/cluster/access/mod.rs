//! Authentication, authorization, revocation and per-user quotas.

mod consumers;
mod credentials;
mod matrix;
mod methods;
mod people;
mod quotas;
mod rotation;
mod routes;
mod sessions;
mod subjects;
mod tokens;
mod visibility;
mod watched;

use mainstem::wire::v1;

use crate::harness::{Api, Cluster, Failure, Options};

const DENIED: &str = "PERMISSION_DENIED";

/// Starts a single node in the given mode, and returns it with an administrator's client.
async fn start(mode: v1::AccessMode) -> (Cluster, Api) {
    let mut cluster = Cluster::start(1, Options::plain()).await;
    cluster.secure(mode).await;
    let admin = cluster[0].api().await;
    (cluster, admin)
}

async fn closed() -> (Cluster, Api) {
    start(v1::AccessMode::Closed).await
}

/// Returns the reason of a failure, or "OK".
fn reason<T>(result: Result<T, impl Into<Failure>>) -> String {
    result.map_or_else(|failure| failure.into().reason, |_| "OK".to_owned())
}

#[track_caller]
fn failure<T>(result: Result<T, impl Into<Failure>>) -> Failure {
    result.err().expect("the request fails").into()
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn message(subject: &str) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: "x".into(),
        ..Default::default()
    }
}

fn spec(name: &str, subjects: &[&str]) -> v1::StreamSpec {
    v1::StreamSpec {
        name: name.into(),
        subjects: strings(subjects),
        ..Default::default()
    }
}

fn consumer_spec(stream: &str, name: &str, filters: &[&str]) -> v1::ConsumerSpec {
    v1::ConsumerSpec {
        stream: stream.into(),
        name: name.into(),
        filters: strings(filters),
        ..Default::default()
    }
}

async fn create_consumer(api: &Api, spec: v1::ConsumerSpec) -> Result<(), Failure> {
    let request = v1::CreateConsumerRequest {
        spec: Some(spec),
        ensure: false,
    };
    api.consumers().create_consumer(request).await?;
    Ok(())
}

/// Returns the subjects of the first messages that match the filters.
async fn fetch(api: &Api, stream: &str, filters: &[&str]) -> Result<Vec<String>, Failure> {
    let request = v1::FetchRequest {
        stream: stream.into(),
        filters: strings(filters),
        ..Default::default()
    };
    let messages = api.reader().fetch(request).await?.into_inner().messages;
    Ok(messages.into_iter().map(|m| m.message.unwrap().subject).collect())
}

async fn who_am_i(api: &Api) -> Result<String, Failure> {
    Ok(api.access().who_am_i(v1::WhoAmIRequest {}).await?.into_inner().user)
}

/// Opens a consumer session with ample credit. The session never closes its side.
async fn consume_session(
    api: &Api,
    stream: &str,
    consumer: &str,
) -> Result<tonic::Streaming<v1::ConsumeSessionResponse>, Failure> {
    use futures_util::{StreamExt as _, stream};
    let open = v1::ConsumeOpen {
        stream: stream.into(),
        consumer: consumer.into(),
        credit: Some(v1::ReadCredit {
            messages: 100_000,
            bytes: 32 << 20,
        }),
        ..Default::default()
    };
    let frame = Some(v1::consume_session_request::Frame::Open(open));
    let requests = stream::iter([v1::ConsumeSessionRequest { frame }]).chain(stream::pending());
    let mut responses = api.consumers().consume_session(requests).await?.into_inner();
    responses.message().await?.expect("the session opens");
    Ok(responses)
}
