//! Creates and edits streams.

use mainstem_protocol::wire::losses::{Loss, of_edit};
use maud::{Html, html};

use super::fields;
use super::form::Form;
use crate::console::bad_request;
use crate::console::call::{Call, Outcome};
use crate::console::pages::buckets;
use crate::console::pages::stream::Selected;
use crate::console::view::format;
use crate::console::view::layout::{Page, Section};
use crate::service::ServiceError;
use crate::wire::options::STREAM;
use crate::wire::v1::{self, Action, StreamSpec};

/// Returns the stream to change. Its state comes from the leaders, because the snapshot can be seconds old.
pub(super) async fn load(call: &Call) -> Result<(Selected, v1::Stream), ServiceError> {
    let selected = Selected::for_any_of(call, &[Action::Manage]).await?;
    let request = v1::GetStreamRequest {
        namespace: selected.spec().namespace.clone(),
        name: selected.spec().name.clone(),
    };
    let response = call.service().streams.get_stream(&call.context, request).await?;
    Ok((selected, response.stream.unwrap_or_default()))
}

pub(super) fn form<'a>(call: &'a Call, selected: &'a Selected, stream: &v1::Stream, title: &'a str) -> Form<'a> {
    Form {
        call,
        title,
        name: &selected.spec().name,
        version: format!("{}.{}", stream.stream_id, stream.revision),
        fields: Html::default(),
        button: "Continue",
        cancel_url: format!("{}/settings", selected.url),
    }
}

/// Describes the number and size of a stream's messages.
pub(super) fn contents(stream: &v1::Stream) -> String {
    if stream.shards.iter().any(|shard| shard.leader_node.is_none()) {
        return "an unknown number of messages".to_owned();
    }
    let messages = format::plural(stream.shards.iter().map(|shard| shard.messages).sum(), "message");
    let size = format::bytes(stream.shards.iter().map(|shard| shard.bytes).sum());
    format!("{messages} ({size})")
}

pub async fn create(call: &Call) -> Outcome {
    let mut spec = StreamSpec {
        namespace: "default".to_owned(),
        shards: 1,
        ..StreamSpec::default()
    };
    let groups = [false, true].map(|is_editable| fields::of_options(STREAM, is_editable));
    let inputs = html! { @for group in &groups { (fields::render(group, &spec, &call.form)) } };
    let form = Form::create(call, "Create stream", inputs, "/streams".to_owned());
    let change = async {
        form.require_submitted()?;
        for group in &groups {
            fields::apply(group, &mut spec, &call.form)?;
        }
        let request = v1::CreateStreamRequest {
            spec: Some(spec),
            ..Default::default()
        };
        let response = call.service().streams.create_stream(&call.context, request).await?;
        let spec = response.stream.and_then(|stream| stream.spec).unwrap_or_default();
        let done = if response.existed { "existed" } else { "created" };
        Ok(format!("/streams/{}/{}?done={done}", spec.namespace, spec.name))
    };
    let page = |title: &str, body| Page::new(Section::Streams, title, body).below("Streams", "/streams");
    form.reply(change.await, page).await
}

pub async fn edit(call: &Call) -> Outcome {
    let (selected, stream) = load(call).await?;
    let current = stream.spec.clone().unwrap_or_default();
    let mut editable = fields::of_options(STREAM, true);
    if buckets::require_name(&selected).is_ok() {
        editable.retain(|field| field.path != "subjects");
    }
    let form = Form {
        fields: fields::render(&editable, &current, &call.form),
        button: "Save",
        ..form(call, &selected, &stream, "Edit stream")
    };
    let change = async {
        form.require_submitted()?;
        let mut spec = current.clone();
        let paths = fields::apply(&editable, &mut spec, &call.form)?;
        if paths.is_empty() {
            return Ok(form.cancel_url.clone());
        }
        if spec.replicas == 0 {
            return Err(bad_request("Replicas: expected a number from 1 to 7").into());
        }
        let mut effects = losses(&current, &spec);
        if !effects.is_empty() {
            effects.push(format!("The stream now has {}.", contents(&stream)));
        }
        form.require_confirmed(effects)?;
        let request = v1::UpdateStreamRequest {
            spec: Some(spec),
            update_mask: Some(prost_types::FieldMask { paths }),
            expected_revision: Some(stream.revision),
            stream_id: stream.stream_id.clone(),
            ..Default::default()
        };
        call.service().streams.update_stream(&call.context, request).await?;
        Ok(format!("{}?done=saved", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

/// Describes the data that an edit can delete.
fn losses(old: &StreamSpec, new: &StreamSpec) -> Vec<String> {
    let newest = |count, scope| {
        format!(
            "all but the newest {} of each {scope}",
            format::plural(count, "message")
        )
    };
    let messages = of_edit(old, new).into_iter().map(|loss| match loss {
        Loss::OlderThan(age) => format!("messages older than {}", format::exact_duration(age)),
        Loss::Scheduled => "scheduled messages that are due after that age".to_owned(),
        Loss::BeyondBytes(size) => format!("all but the newest {} of each shard", format::bytes(size)),
        Loss::BeyondMessages(count) => newest(count, "shard"),
        Loss::BeyondHistory(count) => newest(count.into(), "subject"),
        Loss::Compacted => "replaced messages and delete markers sooner".to_owned(),
        Loss::Expired => "stored messages whose TTL has expired".to_owned(),
    });
    let replicas = format::plural(new.replicas.into(), "replica");
    let replicas = (new.replicas < old.replicas).then(|| format!("all but {replicas} of each shard"));
    messages
        .chain(replicas)
        .map(|loss| format!("This permanently deletes {loss}."))
        .collect()
}
