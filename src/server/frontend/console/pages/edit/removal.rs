//! Deletes streams and their messages.

use super::fields::{self, Field, field};
use super::form::Form;
use super::stream::{contents, form, load};
use crate::console::bad_request;
use crate::console::call::{Call, Outcome};
use crate::console::pages::settings::namespace_flag;
use crate::console::pages::stream::Selected;
use crate::console::view::format;
use crate::model::Filter;
use crate::wire::options::Slot;
use crate::wire::v1::{self, purge_stream_request::Upto};

/// Time for which a deleted stream can be restored.
const GRACE_US: u64 = 3_600_000_000;

const PURGE: &[Field<v1::PurgeStreamRequest>] = &[field(
    "filter",
    "Subject filter",
    "Enter > to purge all messages",
    |r| Slot::Name(&mut r.filter),
)];

pub async fn delete_stream(call: &Call) -> Outcome {
    let (selected, stream) = load(call).await?;
    let (form, spec) = (form(call, &selected, &stream, "Delete stream"), selected.spec());
    let change = async {
        let (grace, flag) = (format::exact_duration(GRACE_US), namespace_flag(spec));
        form.require_confirmed(vec![
            format!(
                "This deletes the stream with {} and all of its consumers.",
                contents(&stream)
            ),
            format!(
                "For {grace}, you can restore it with `mainstem stream undelete {}{flag}`.",
                spec.name
            ),
        ])?;
        let request = v1::DeleteStreamRequest {
            namespace: spec.namespace.clone(),
            name: spec.name.clone(),
            grace_us: Some(GRACE_US),
            expected_revision: Some(stream.revision),
            stream_id: stream.stream_id.clone(),
            ..Default::default()
        };
        call.service().streams.delete_stream(&call.context, request).await?;
        Ok("/streams?done=deleted".to_owned())
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

fn purge_request(selected: &Selected, stream: &v1::Stream) -> v1::PurgeStreamRequest {
    v1::PurgeStreamRequest {
        namespace: selected.spec().namespace.clone(),
        name: selected.spec().name.clone(),
        stream_id: stream.stream_id.clone(),
        ..Default::default()
    }
}

pub async fn purge(call: &Call) -> Outcome {
    let (selected, stream) = load(call).await?;
    let mut request = purge_request(&selected, &stream);
    let form = Form {
        fields: fields::render(PURGE, &request, &call.form),
        ..form(call, &selected, &stream, "Purge stream")
    };
    let change = async {
        form.require_submitted()?;
        fields::apply(PURGE, &mut request, &call.form)?;
        let filter = Filter::parse(&request.filter).map_err(|error| bad_request(format!("Subject filter: {error}")))?;
        let scope = if filter.is_all() {
            // A purge without a filter needs no scan.
            request.filter.clear();
            format!("every message in the stream, currently {}", contents(&stream))
        } else {
            let count = count_matching(call, &request).await;
            let count = count.map_or_else(
                || format!("up to {}", contents(&stream)),
                |count| format::plural(count, "message"),
            );
            format!("every message that matches `{}`, currently {count}", request.filter)
        };
        form.require_confirmed(vec![format!("This permanently deletes {scope}.")])?;
        call.service().streams.purge_stream(&call.context, request).await?;
        Ok(format!("{}?done=purged", selected.url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}

/// Counts the messages that a purge deletes, if the caller may list their subjects and these fit on one page.
async fn count_matching(call: &Call, purge: &v1::PurgeStreamRequest) -> Option<u64> {
    let request = v1::ListSubjectsRequest {
        namespace: purge.namespace.clone(),
        stream: purge.name.clone(),
        filters: vec![purge.filter.clone()],
        ..Default::default()
    };
    let context = call.context.uncounted();
    let page = call.service().read.list_subjects(&context, request).await.ok()?;
    let count = page.subjects.iter().map(|subject| subject.messages).sum();
    page.next.is_empty().then_some(count)
}

pub async fn delete_message(call: &Call) -> Outcome {
    let (selected, stream) = load(call).await?;
    let shard: u32 = call.params.required_number("shard")?;
    let sequence: u64 = call.params.required_number("sequence")?;
    let form = Form {
        cancel_url: format!("{}/messages", selected.url),
        ..form(call, &selected, &stream, "Delete message")
    };
    let change = async {
        form.require_confirmed(vec![format!(
            "This permanently deletes message {sequence} of shard {shard}."
        )])?;
        let request = v1::PurgeStreamRequest {
            shards: vec![shard],
            upto: Some(Upto::OnlySequence(sequence)),
            ..purge_request(&selected, &stream)
        };
        let response = call.service().streams.purge_stream(&call.context, request).await?;
        if response.purged_messages == 0 {
            return Err(bad_request("the message does not exist").into());
        }
        Ok(format!("{}?done=deleted", form.cancel_url))
    };
    form.reply(change.await, |title, body| selected.subpage(title, body))
        .await
}
