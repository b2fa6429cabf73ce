//! The settings of a stream.

use std::collections::BTreeMap;

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::format;
use super::super::view::ui::{self, property};
use super::stream::{Selected, Tab};
use crate::wire::options::{self, STREAM, Section, SpecOption, Unit};
use crate::wire::v1::{self, partitioning::By};

pub async fn show(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let (view, spec) = (&selected.stream.view, selected.spec());
    let general = html! {
        (property("Subjects", ui::codes(&spec.subjects)))
        (property("Namespace", &spec.namespace))
        @if !spec.description.is_empty() { (property("Description", &spec.description)) }
        (property("Stream ID", html! { code { (view.id) } }))
        (property("Created", format::time(view.created.get()) + " UTC"))
        (property("Revision", view.revision.get()))
        @if !spec.metadata.is_empty() { (property("Metadata", pairs(&spec.metadata))) }
    };
    let sections = [
        ("general", "General", general),
        ("placement", "Shards and replicas", placement(spec)),
        ("retention", "Retention", retention(spec)),
        ("publishing", "Publishing", publishing(spec)),
    ];
    let body = html! {
        div.columns {
            @for (id, title, properties) in sections {
                (ui::card(id, title, html! {}, html! { dl.properties { (properties) } }))
            }
        }
        @if selected.allows(v1::Action::Manage) {
            div.actions {
                @if selected.may_write(v1::Action::Manage) && !spec.deny_purge {
                    a.button.danger href={ (selected.url) "/purge" } { "Purge messages…" }
                }
                a.button.danger href={ (selected.url) "/delete" } { "Delete stream…" }
            }
        }
    };
    selected.page(Tab::Settings, body).reply()
}

/// Returns the flag that a command needs for a stream outside the default namespace.
pub fn namespace_flag(spec: &v1::StreamSpec) -> String {
    match spec.namespace.as_str() {
        "default" => String::new(),
        namespace => format!(" --namespace {namespace}"),
    }
}

pub fn pairs(map: &BTreeMap<String, String>) -> Html {
    ui::codes(map.iter().map(|(name, value)| format!("{name}={value}")))
}

pub fn limit(value: Option<u64>, format: fn(u64) -> String) -> String {
    value.map_or_else(|| "unlimited".to_owned(), format)
}

pub fn properties<S>(table: &[SpecOption<S>], spec: &S, section: Section) -> Html {
    let lines = options::lines(table, spec, section, |number, unit| match unit {
        Unit::Plain | Unit::Messages => format::count(number),
        Unit::Bytes => format::bytes(number),
        Unit::Micros => format::exact_duration(number),
    });
    html! { @for (label, text) in lines { (property(label, text)) } }
}

fn placement(spec: &v1::StreamSpec) -> Html {
    let partitioning = match spec
        .partitioning
        .as_ref()
        .and_then(|partitioning| partitioning.by.as_ref())
    {
        None | Some(By::Subject(_)) => "by subject".to_owned(),
        Some(By::Key(_)) => "by key".to_owned(),
        Some(By::SubjectTokens(tokens)) => {
            let positions: Vec<_> = tokens.positions.iter().map(u32::to_string).collect();
            format!("by subject tokens {}", positions.join(", "))
        }
    };
    let placement = spec.placement.clone().unwrap_or_default();
    html! {
        (property("Shards", spec.shards))
        (property("Partitioning", partitioning))
        (property("Replicas", spec.replicas))
        (property("Raft groups", if spec.dedicated { "one for each shard" } else { "shared with other streams" }))
        (property("Zones", html! { @if placement.zones.is_empty() { "any" } @else { (ui::codes(&placement.zones)) } }))
        @if !placement.tags.is_empty() { (property("Node tags", pairs(&placement.tags))) }
    }
}

fn retention(spec: &v1::StreamSpec) -> Html {
    let limits = spec.limits.unwrap_or_default();
    let per_subject = Some(u64::from(spec.max_per_subject)).filter(|max| *max > 0);
    let rejects = limits.discard() == v1::DiscardPolicy::New;
    let effective = v1::StreamSpec {
        deny_purge: spec.deny_purge || spec.sealed,
        deny_delete: spec.deny_delete || spec.sealed,
        ..spec.clone()
    };
    html! {
        (property("Policy", format::words(spec.retention().as_str_name(), "RETENTION_POLICY_", "limits")))
        (properties(STREAM, spec, Section::ConsoleLimits))
        (property("Messages per subject", html! {
            (limit(per_subject, format::count)) @if spec.discard_new_per_subject { ", then reject" }
        }))
        (property("At a limit", if rejects { "reject new messages" } else { "delete the oldest messages" }))
        (properties(STREAM, &effective, Section::ConsoleRemoval))
    }
}

fn publishing(spec: &v1::StreamSpec) -> Html {
    html! {
        (properties(STREAM, spec, Section::ConsolePublishing))
        @if let Some(transform) = &spec.transform {
            (property("Subject transform", html! {
                code {
                    @if transform.filter.is_empty() { ">" } @else { (transform.filter) }
                } " to " code { (transform.subject) }
            }))
        }
        @if !spec.sources.is_empty() { (property("Sources", ui::codes(spec.sources.iter().map(ToString::to_string)))) }
    }
}
