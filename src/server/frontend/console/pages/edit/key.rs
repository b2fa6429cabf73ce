//! Creates buckets, and adds, edits and deletes their keys.

use base64::Engine as _;
use mainstem_protocol::kv::BucketName;
use maud::{Html, html};

use super::fields::{self, Field, field};
use super::form::Form;
use crate::base::reason;
use crate::console::call::{Call, Fields, Outcome, url};
use crate::console::pages::stream::Selected;
use crate::console::pages::{buckets, publish};
use crate::console::view::format;
use crate::console::view::layout::{Page, Section};
use crate::console::view::payload::Payload;
use crate::console::{FORM_BYTES_MAX, bad_request};
use crate::model::{Subject, instruction};
use crate::service::ServiceError;
use crate::wire::options::Slot::{Count, Duration, Name};
use crate::wire::v1::{self, Action};

/// The largest value that always fits in a form, where a line break takes six bytes.
const VALUE_BYTES_MAX: usize = FORM_BYTES_MAX / 8;

#[rustfmt::skip]
const BUCKET: &[Field<v1::CreateBucketRequest>] = &[
    field("name", "Name", "Letters, digits, - and _", |r| Name(&mut r.bucket)),
    field("namespace", "Namespace", "", |r| Name(&mut r.namespace)),
    field("history", "History", "Revisions per key. Default: 1", |r| Count(&mut r.history)),
    field("max_age_us", "Maximum age", "Such as 7d. Empty: unlimited", |r| Duration(&mut r.max_age_us)),
];
const KEY: &[Field<v1::PutKeyRequest>] = &[field("key", "Key", "", |r| Name(&mut r.key))];
const TTL: &[Field<v1::PutKeyRequest>] = &[field("ttl", "TTL", "Such as 10m, counted from now. Empty: none", |r| {
    Duration(&mut r.ttl_us)
})];

pub async fn create_bucket(call: &Call) -> Outcome {
    let mut request = v1::CreateBucketRequest {
        namespace: "default".to_owned(),
        ..Default::default()
    };
    let form = Form::create(
        call,
        "Create bucket",
        fields::render(BUCKET, &request, &call.form),
        "/buckets".to_owned(),
    );
    let change = async {
        form.require_submitted()?;
        fields::apply(BUCKET, &mut request, &call.form)?;
        let response = call.service().kv.create_bucket(&call.context, request).await?;
        let done = if response.existed { "existed" } else { "created" };
        Ok(format!("/buckets?done={done}"))
    };
    let page = |title: &str, body| Page::new(Section::Buckets, title, body).below("Buckets", "/buckets");
    form.reply(change.await, page).await
}

/// Returns the bucket and the current value of the key in the query.
async fn load(call: &Call) -> Result<(Selected, v1::StoredMessage), ServiceError> {
    let selected = Selected::for_any_of(call, &[Action::Publish]).await?;
    let subject = BucketName::new(buckets::require_name(&selected)?).subject(call.query.get("key"));
    Subject::parse(&subject).map_err(|error| bad_request(format!("invalid key: {error}")))?;
    let request = v1::GetRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        by: Some(v1::get_request::By::LastBySubject(v1::GetLastBySubject { subject })),
        ..Default::default()
    };
    let (response, _memory) = call.service().read.get(&call.context, request).await?;
    let stored = response.message.filter(|stored| !buckets::is_delete_marker(stored));
    let deleted = || ServiceError::new(reason::KEY_NOT_FOUND, "the key was deleted or has expired");
    let stored = stored.ok_or_else(deleted)?;
    call.audit_read("console.keys", selected.spec(), vec![(stored.shard, stored.sequence)]);
    Ok((selected, stored))
}

fn form<'a>(call: &'a Call, selected: &Selected, stored: &v1::StoredMessage, title: &'a str) -> Form<'a> {
    Form {
        call,
        title,
        name: call.query.get("key"),
        version: format!("{}.{}", selected.stream.view.id, stored.sequence),
        fields: Html::default(),
        button: "Continue",
        cancel_url: format!("{}/keys", selected.url),
    }
}

fn value_fields(values: &Fields) -> Html {
    html! {
        // HTML parsers drop a newline that directly follows `<textarea>`.
        label { "Value" textarea.mono name="payload" rows="12" { "\n" (values.get("payload")) } }
        div.fields {
            label { "Encoding" (publish::encoding_select(values.get("encoding"))) }
            (fields::render(TTL, &v1::PutKeyRequest::default(), values))
        }
    }
}

/// Returns the form values for a stored value. Bytes that a text area would alter are shown in Base64.
fn values_of(message: &v1::Message) -> Result<Fields, ServiceError> {
    if message.payload.len() > VALUE_BYTES_MAX {
        let limit = format::bytes(VALUE_BYTES_MAX as u64);
        return Err(bad_request(format!(
            "the value is larger than {limit}; replace it with `mainstem kv put`"
        )));
    }
    let (encoding, payload) = match Payload::new(&message.payload, true) {
        Payload::Empty => ("text", String::new()),
        Payload::Json(text) | Payload::Text(text) if !text.contains('\r') => ("text", text.to_owned()),
        Payload::Json(_) | Payload::Protobuf(_) | Payload::Text(_) | Payload::Binary(_) => (
            "base64",
            base64::engine::general_purpose::STANDARD.encode(&message.payload),
        ),
    };
    let ttl = message.headers.iter().find(|header| header.name == instruction::TTL);
    let ttl = ttl.map_or_else(String::new, |header| {
        String::from_utf8_lossy(&header.value).into_owned()
    });
    let values = [("encoding", encoding.to_owned()), ("payload", payload), ("ttl", ttl)];
    Ok(Fields(values.map(|(name, value)| (name.to_owned(), value)).into()))
}

fn put_request(call: &Call, selected: &Selected, revision: u64) -> Result<v1::PutKeyRequest, ServiceError> {
    let mut request = v1::PutKeyRequest {
        namespace: selected.spec().namespace.clone(),
        bucket: buckets::require_name(selected)?.to_owned(),
        value: publish::payload_of(&call.form)?,
        if_revision: Some(revision),
        ..Default::default()
    };
    fields::apply(TTL, &mut request, &call.form)?;
    Ok(request)
}

pub async fn create(call: &Call) -> Outcome {
    let selected = Selected::for_any_of(call, &[Action::Publish]).await?;
    let inputs = html! { (fields::render(KEY, &v1::PutKeyRequest::default(), &call.form)) (value_fields(&call.form)) };
    let form = Form::create(call, "Add key", inputs, format!("{}/keys", selected.url));
    let change = async {
        form.require_submitted()?;
        let mut request = put_request(call, &selected, 0)?;
        fields::apply(KEY, &mut request, &call.form)?;
        let location = url(
            &form.cancel_url,
            [("filter", request.key.as_str()), ("done", "created")],
        );
        call.service().kv.put(&call.context, request, None).await?;
        Ok(location)
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

pub async fn edit(call: &Call) -> Outcome {
    let (selected, stored) = load(call).await?;
    let current = values_of(&stored.message.clone().unwrap_or_default())?;
    let form = Form {
        fields: value_fields(if call.has_form() { &call.form } else { &current }),
        button: "Save",
        ..form(call, &selected, &stored, "Edit key")
    };
    let change = async {
        form.require_submitted()?;
        let mut request = put_request(call, &selected, stored.sequence)?;
        request.key = form.name.to_owned();
        if let Some(ttl) = request.ttl_us.map(format::exact_duration)
            && !current.has("ttl")
        {
            form.require_confirmed(vec![format!(
                "This permanently deletes the key's history now, and its value after {ttl}."
            )])?;
        }
        // Instructions to the server applied only to the previous write.
        let is_instruction = |name: &str| {
            ["mainstem-", "nats-"]
                .iter()
                .any(|start| name.to_ascii_lowercase().starts_with(start))
        };
        let mut headers = stored.message.clone().unwrap_or_default().headers;
        headers.retain(|header| !is_instruction(&header.name));
        call.service()
            .kv
            .put_with_headers(&call.context, request, None, headers)
            .await?;
        Ok(url(&form.cancel_url, [("filter", form.name), ("done", "saved")]))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

pub async fn delete(call: &Call) -> Outcome {
    let (selected, stored) = load(call).await?;
    let form = form(call, &selected, &stored, "Delete key");
    let change = async {
        let bucket = buckets::require_name(&selected)?;
        let size = format::bytes(
            stored
                .message
                .as_ref()
                .map_or(0, |message| message.payload.len() as u64),
        );
        form.require_confirmed(vec![format!(
            "This deletes the key and its value ({size}) from the bucket `{bucket}`."
        )])?;
        let request = v1::DeleteKeyRequest {
            namespace: selected.spec().namespace.clone(),
            bucket: bucket.to_owned(),
            key: form.name.to_owned(),
            if_revision: Some(stored.sequence),
            ..Default::default()
        };
        call.service().kv.delete(&call.context, request, None).await?;
        Ok(format!("{}?done=deleted", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}
