//! Creates, edits, resets and deletes consumers.

use maud::{Html, html};

use super::fields::{self, Field, field};
use super::form::Form;
use crate::console::bad_request;
use crate::console::call::{Call, Outcome};
use crate::console::pages::position;
use crate::console::pages::stream::Selected;
use crate::console::view::format;
use crate::service::ServiceError;
use crate::wire::options::{CONSUMER, Slot};
use crate::wire::v1::{self, Action, ConsumerSpec, start_position::At};

const NAME: Field<ConsumerSpec> = field("name", "Name", "Letters, digits, - and _", |s| Slot::Name(&mut s.name));

const RESET: &[Field<v1::ResetConsumerRequest>] = &[field("start", "Restart at", Slot::START_HINT, |r| {
    Slot::Start(&mut r.start)
})];

async fn load(call: &Call) -> Result<(Selected, v1::Consumer), ServiceError> {
    let selected = Selected::for_any_of(call, &[Action::Manage]).await?;
    let request = v1::GetConsumerRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        name: call.params.get("consumer").to_owned(),
    };
    let response = call.service().consumers.get_consumer(&call.context, request).await?;
    Ok((selected, response.consumer.unwrap_or_default()))
}

fn form<'a>(call: &'a Call, selected: &Selected, consumer: &v1::Consumer, title: &'a str) -> Form<'a> {
    let name = call.params.get("consumer");
    Form {
        call,
        title,
        name,
        version: format!("{}.{}", consumer.id, consumer.revision),
        fields: Html::default(),
        button: "Continue",
        cancel_url: format!("{}/consumers/{name}", selected.url),
    }
}

/// Describes the state that a reset or a deletion discards.
fn state(consumer: &v1::Consumer) -> String {
    let shards = &consumer.shards;
    let bound = if shards.iter().any(|shard| shard.silent) {
        "at least "
    } else {
        ""
    };
    let pending = format::plural(shards.iter().map(|shard| shard.pending).sum(), "unacknowledged message");
    let dead = format::plural(shards.iter().map(|shard| shard.dead_letters).sum(), "dead letter");
    format!("position, and its record of {bound}{pending} and {dead}")
}

fn retention_effect(selected: &Selected) -> Option<String> {
    let effect =
        "The stream has interest retention, so it permanently deletes the messages that no consumer needs afterwards.";
    (selected.spec().retention() == v1::RetentionPolicy::Interest).then(|| effect.to_owned())
}

pub async fn create(call: &Call) -> Outcome {
    let selected = Selected::for_any_of(call, &[Action::Consume, Action::Manage]).await?;
    let mut spec = ConsumerSpec {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        ..ConsumerSpec::default()
    };
    let mut groups = [false, true].map(|is_editable| fields::of_options(CONSUMER, is_editable));
    groups[0].insert(0, NAME);
    let inputs = html! { @for group in &groups { (fields::render(group, &spec, &call.form)) } };
    let form = Form::create(call, "Create consumer", inputs, format!("{}/consumers", selected.url));
    let change = async {
        form.require_submitted()?;
        for group in &groups {
            fields::apply(group, &mut spec, &call.form)?;
        }
        let name = spec.name.clone();
        let request = v1::CreateConsumerRequest {
            spec: Some(spec),
            ensure: false,
        };
        let response = call.service().consumers.create_consumer(&call.context, request).await?;
        let done = if response.existed { "existed" } else { "created" };
        Ok(format!("{}/{name}?done={done}", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

pub async fn edit(call: &Call) -> Outcome {
    let (selected, consumer) = load(call).await?;
    let current = consumer.spec.clone().unwrap_or_default();
    let editable = fields::of_options(CONSUMER, true);
    let form = Form {
        fields: fields::render(&editable, &current, &call.form),
        button: "Save",
        ..form(call, &selected, &consumer, "Edit consumer")
    };
    let change = async {
        form.require_submitted()?;
        let mut spec = ConsumerSpec {
            namespace: selected.spec().namespace.clone(),
            stream: selected.spec().name.clone(),
            ..current.clone()
        };
        let paths = fields::apply(&editable, &mut spec, &call.form)?;
        if paths.is_empty() {
            return Ok(form.cancel_url.clone());
        }
        let mut effects = Vec::new();
        if spec.filters != current.filters {
            effects.extend(retention_effect(&selected));
        }
        if let Some(timeout) = spec
            .inactive_us
            .filter(|new| current.inactive_us.is_none_or(|old| *new < old))
        {
            let timeout = format::exact_duration(timeout);
            effects.push(format!(
                "This deletes the consumer when it has been inactive for {timeout}."
            ));
        }
        form.require_confirmed(effects)?;
        let request = v1::UpdateConsumerRequest {
            spec: Some(spec),
            paths,
            expected_revision: Some(consumer.revision),
        };
        call.service().consumers.update_consumer(&call.context, request).await?;
        Ok(format!("{}?done=saved", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

pub async fn reset(call: &Call) -> Outcome {
    let (selected, consumer) = load(call).await?;
    let mut request = v1::ResetConsumerRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        name: call.params.get("consumer").to_owned(),
        start: None,
        revision: Some(consumer.revision),
    };
    // Such a consumer accepts no start position.
    let is_last_per_subject = consumer.spec.as_ref().is_some_and(|spec| spec.last_per_subject);
    let form = Form {
        fields: html! { @if !is_last_per_subject { (fields::render(RESET, &request, &call.form)) } },
        ..form(call, &selected, &consumer, "Reset consumer")
    };
    let change = async {
        let start = if is_last_per_subject {
            "the last message of each subject".to_owned()
        } else {
            form.require_submitted()?;
            fields::apply(RESET, &mut request, &call.form)?;
            describe_start(request.start.as_ref())?
        };
        let mut effects = vec![
            format!("This deletes the consumer's {}.", state(&consumer)),
            format!("Delivery restarts at {start}."),
            "Earlier messages are skipped. Later messages are delivered even if they were acknowledged.".to_owned(),
        ];
        effects.extend(retention_effect(&selected));
        form.require_confirmed(effects)?;
        call.service().consumers.reset_consumer(&call.context, request).await?;
        Ok(format!("{}?done=reset", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

fn describe_start(start: Option<&v1::StartPosition>) -> Result<String, ServiceError> {
    match start.and_then(|start| start.at.as_ref()) {
        Some(At::Beginning(_)) => Ok("the beginning of the stream".to_owned()),
        Some(At::New(_)) => Ok("the end of the stream".to_owned()),
        Some(At::Sequence(sequence)) => Ok(format!("sequence {sequence} of each shard")),
        Some(At::TimeUs(time)) => Ok(format::time(*time) + " UTC"),
        Some(At::Last(_) | At::Cursor(_)) | None => Err(bad_request(format!("Restart at: {}", position::EXPECTED))),
    }
}

pub async fn delete(call: &Call) -> Outcome {
    let (selected, consumer) = load(call).await?;
    let form = form(call, &selected, &consumer, "Delete consumer");
    let change = async {
        let mut effects = vec![format!(
            "This permanently deletes the consumer, its {}.",
            state(&consumer)
        )];
        effects.extend(retention_effect(&selected));
        form.require_confirmed(effects)?;
        let request = v1::DeleteConsumerRequest {
            namespace: selected.spec().namespace.clone(),
            stream: selected.spec().name.clone(),
            name: form.name.to_owned(),
            id: consumer.id,
        };
        call.service().consumers.delete_consumer(&call.context, request).await?;
        Ok(format!("{}/consumers?done=deleted", selected.url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}
