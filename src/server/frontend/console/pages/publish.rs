//! The form that publishes one message.

use base64::Engine as _;
use bytes::Bytes;
use maud::{Html, html};

use super::super::bad_request;
use super::super::call::{Call, Fields, Outcome, Reply, url};
use super::super::view::{Tone, ui};
use super::stream::{Selected, Tab};
use crate::base::RetryClass;
use crate::model::partition::Partitioning;
use crate::service::{Permission, ServiceError, Subjects};
use crate::wire::v1::{self, Action};

pub async fn form(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    selected
        .page(Tab::Publish, fields(&selected, &Fields::default()))
        .reply()
}

pub async fn submit(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let published = publish(call, &selected).await;
    let (spec, subject) = (selected.spec(), Subjects::One(call.form.get("subject").trim()));
    let read_back = Permission::on(Action::Read, &spec.namespace, &spec.name, subject);
    let notice = match &published {
        Ok(ack) if ack.sequence > 0 && call.context.allows(read_back) => {
            let position = format!("{}-{}", ack.shard, ack.sequence);
            let result = [
                ("published", position.as_str()),
                ("duplicate", if ack.duplicate { "1" } else { "" }),
            ];
            return Ok(Reply::redirect(&url(&format!("{}/messages", selected.url), result)));
        }
        Ok(ack) if ack.duplicate => ui::notice(
            Tone::Warn,
            html! { "Nothing was stored, because the message ID was already used." },
        ),
        Ok(ack) => ui::notice(
            Tone::Good,
            html! { "The message was stored at shard " (ack.shard) ", sequence " (ack.sequence) "." },
        ),
        Err(error) => html! {
            (ui::error(error))
            @if error.retry == RetryClass::MayHaveHappened {
                (ui::notice(
                    Tone::Warn,
                    html! {
                        "The message may have been stored. Without a message ID, a retry can store it twice."
                    },
                ))
            }
        },
    };
    let body = html! { (notice) (fields(&selected, &call.form)) };
    selected
        .page(Tab::Publish, body)
        .failed(published.as_ref().err())
        .reply()
}

async fn publish(call: &Call, selected: &Selected) -> Result<v1::MessageAck, ServiceError> {
    let request = v1::PublishRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        messages: vec![message_of(&call.form)?],
        ..v1::PublishRequest::default()
    };
    let mut response = call.service().publish.publish(&call.context, request).await?;
    Ok(response.acks.pop().unwrap_or_default())
}

/// Decodes the field `payload` as the field `encoding` specifies.
pub fn payload_of(form: &Fields) -> Result<Bytes, ServiceError> {
    let payload = match form.get("encoding") {
        // Browsers submit every line break as CRLF.
        "" | "text" => form.get("payload").replace("\r\n", "\n").into_bytes(),
        "base64" => {
            let text: String = form.get("payload").split_whitespace().collect();
            let decoded = base64::engine::general_purpose::STANDARD.decode(text);
            decoded.map_err(|error| bad_request(format!("the payload is not valid Base64: {error}")))?
        }
        _ => return Err(bad_request("`encoding` must be text or base64")),
    };
    Ok(payload.into())
}

fn message_of(form: &Fields) -> Result<v1::Message, ServiceError> {
    let mut headers = Vec::new();
    for (number, line) in (1..).zip(form.get("headers").lines()) {
        match line.split_once(':') {
            Some((name, value)) => headers.push(v1::Header {
                name: name.trim().to_owned(),
                value: Bytes::from(value.trim().to_owned()),
            }),
            None if line.trim().is_empty() => {}
            None => {
                return Err(bad_request(format!(
                    "header line {number} must have the form `Name: value`"
                )));
            }
        }
    }
    let optional = |name: &str| form.has(name).then(|| form.get(name).to_owned());
    Ok(v1::Message {
        subject: form.get("subject").trim().to_owned(),
        payload: payload_of(form)?,
        headers,
        key: optional("key").map(Bytes::from),
        message_id: optional("id"),
        event_time_us: None,
    })
}

pub fn encoding_select(encoding: &str) -> Html {
    html! {
        select name="encoding" {
            option value="text" { "Text (UTF-8)" }
            option value="base64" selected[encoding == "base64"] { "Base64" }
        }
    }
}

/// Renders the form with the values of an earlier attempt.
fn fields(selected: &Selected, values: &Fields) -> Html {
    let limits = selected.overview.subject_limits(Action::Publish, &selected.stream);
    let subjects = if limits.is_empty() {
        &selected.spec().subjects
    } else {
        &limits
    };
    let needs_key = matches!(selected.stream.view.partitioning, Partitioning::Key);
    let form = html! {
        form.stack.padded method="post" action={
            (selected.url) "/publish"
        } autocomplete="off" autocapitalize="none" spellcheck="false" {
            label {
                "Subject"
                input.mono name="subject" value=(values.get("subject")) required autofocus;
                small { "Must match " (ui::codes(subjects)) }
            }
            label {
                "Payload"
                // HTML parsers drop a newline that directly follows `<textarea>`.
                textarea.mono name="payload" rows="9" { "\n" (values.get("payload")) }
            }
            div.fields {
                label { "Payload encoding" (encoding_select(values.get("encoding"))) }
                label {
                    span { "Key " @if !needs_key { span.muted { "(optional)" } } }
                    input.mono name="key" value=(values.get("key")) required[needs_key];
                }
                label {
                    span { "Message ID " span.muted { "(optional)" } }
                    input.mono name="id" value=(values.get("id"));
                }
            }
            label {
                span { "Headers " span.muted { "(optional, one on each line)" } }
                textarea.mono name="headers" rows="3" placeholder="Name: value" { (values.get("headers")) }
            }
            div { button.primary { "Publish" } }
        }
    };
    ui::card("publish", "Publish a message", html! {}, form)
}
