//! Lists a consumer's failing messages, and retries or skips one.

use maud::{Html, html};

use super::stream::Selected;
use crate::console::call::{Call, Outcome, Reply};
use crate::console::view::{format, ui};
use crate::service::ConsumerOverview;
use crate::wire::v1::{self, AckKind, Action};

const SHARDS_SHOWN: usize = 25;

/// Lists the oldest pending message of each shard, if it has failed.
pub fn card(call: &Call, selected: &Selected, consumer: &ConsumerOverview) -> Html {
    let shards = consumer.shards.iter();
    let oldest = shards.filter_map(|(index, shard)| Some((index, shard.oldest_pending.as_ref()?)));
    let failed = oldest.filter(|(_, message)| message.attempts > u32::from(message.is_held));
    let failed = Vec::from_iter(failed.take(SHARDS_SHOWN));
    let head = html! {
        th { "Message" } th.number.wide { "Pending for" } th.number { "Attempts" } th.wide { "State" }
        th { "Last error" } th { "Actions" }
    };
    let rows = html! {
        @for (index, message) in &failed {
            @let seconds = selected.overview.time_us().saturating_sub(message.since_us) / 1_000_000;
            @let position = format!("{index}:{}", message.sequence);
            tr data-key=(position) {
                td {
                    @if selected.allows(Action::Read) {
                        a.name href={ (selected.url) "/messages/" (index) "/" (message.sequence) } { (position) }
                    } @else { strong { (position) } }
                }
                td.number.wide { (format::exact_duration(seconds * 1_000_000)) }
                td.number { (message.attempts) }
                td.wide { @if message.is_held { "held by a client" } @else { "waiting for redelivery" } }
                td.fill { @if selected.allows(Action::Consume) { (message.last_error) } }
                td { @if selected.allows(Action::Consume) { (actions(call, **index, message.sequence)) } }
            }
        }
    };
    html! {
        div #pending {
            @if !failed.is_empty() { (ui::card("failing", "Oldest failing messages", html! {}, ui::table(head, rows))) }
        }
    }
}

fn actions(call: &Call, shard: u32, sequence: u64) -> Html {
    html! {
        form.actions method="post" action={ (call.path) "/retry" } {
            input type="hidden" name="shard" value=(shard);
            input type="hidden" name="sequence" value=(sequence);
            button title="Redeliver the message now" { "Retry" }
            button formaction={ (call.path) "/skip" } title="Make the message a dead letter" { "Skip" }
        }
    }
}

pub async fn retry(call: &Call) -> Outcome {
    settle(call, AckKind::Return, "", "retried").await
}

pub async fn skip(call: &Call) -> Outcome {
    settle(call, AckKind::Dead, "skipped in the console", "skipped").await
}

async fn settle(call: &Call, kind: AckKind, why: &str, done: &str) -> Outcome {
    let selected = Selected::of(call).await?;
    let (shard, sequence) = (
        call.form.required_number("shard")?,
        call.form.required_number("sequence")?,
    );
    let name = call.params.get("consumer");
    let request = v1::SettlePendingRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        name: name.to_owned(),
        position: Some(v1::MessagePosition { shard, sequence }),
        kind: kind.into(),
        reason: why.to_owned(),
    };
    call.service().delivery.settle_pending(&call.context, request).await?;
    call.service().overview.refresh().await;
    Ok(Reply::redirect(&format!(
        "{}/consumers/{name}?done={done}",
        selected.url
    )))
}
