//! A stream's main page with its shards, and the header and tabs that all of its pages share.

use std::sync::Arc;

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::chart::{self, Unit};
use super::super::view::layout::{Page, Section};
use super::super::view::list::paginate;
use super::super::view::{Tone, format, ui};
use super::{buckets, regions, streams};
use crate::model::limits::READ_FILTERS_MAX;
use crate::service::{Availability, Overview, Permission, Series, ServiceError, ShardOverview, StreamOverview};
use crate::wire::v1::{self, Action, ReplicaState};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tab {
    Overview,
    Keys,
    Messages,
    Consumers,
    Settings,
    Publish,
}

/// The stream that a request's path names.
pub struct Selected {
    pub overview: Overview,
    pub stream: Arc<StreamOverview>,
    pub url: String,
    /// The subjects that the caller may read. Empty if its grants do not limit them.
    pub readable: Vec<String>,
}

impl Selected {
    pub async fn of(call: &Call) -> Result<Self, ServiceError> {
        let overview = call.overview().await?;
        let stream = overview.stream(call.params.get("namespace"), call.params.get("stream"))?;
        Ok(Self {
            url: streams::url(&stream),
            readable: overview.subject_limits(Action::Read, &stream),
            overview,
            stream,
        })
    }

    /// Like [`Self::of`], but fails unless the caller may perform one of `actions`, so that no user fills in a form that
    /// the service is certain to deny.
    pub async fn for_any_of(call: &Call, actions: &'static [Action]) -> Result<Self, ServiceError> {
        let permission = Permission::any_of(actions, call.params.get("namespace"), call.params.get("stream"));
        if !call.context.allows(permission) {
            call.context.require(permission)?;
        }
        Self::of(call).await
    }

    pub fn spec(&self) -> &v1::StreamSpec {
        &self.stream.view.spec
    }

    pub fn allows(&self, action: Action) -> bool {
        self.overview.allows(action, &self.stream)
    }

    /// Returns true if the caller may perform `action`, and this cluster can add and delete the stream's messages.
    pub fn may_write(&self, action: Action) -> bool {
        self.allows(action) && self.stream.view.written_elsewhere().is_none() && !self.spec().sealed
    }

    /// Returns the filters for a read: the one that the user entered, or else the subjects that the user may read.
    pub fn filters(&self, entered: Option<String>) -> Vec<String> {
        let readable = || self.readable.iter().take(READ_FILTERS_MAX).cloned().collect();
        entered.map_or_else(readable, |filter| vec![filter])
    }

    /// Names the subjects that a list without a filter is limited to, if it is limited.
    pub fn limit_notice(&self, call: &Call) -> Html {
        html! {
            @if !self.readable.is_empty() && call.query.get("filter").trim().is_empty() {
                (ui::notice(Tone::Info, html! { "Your grants limit this list to " (ui::codes(self.filters(None))) }))
            }
        }
    }

    /// Returns the consistency for reading messages. A linearizable read needs a quorum and an up-to-date copy.
    pub fn consistency(&self) -> v1::Consistency {
        if self.stream.availability == Availability::Unavailable || self.stream.view.lags_behind().is_some() {
            v1::Consistency::Local
        } else {
            v1::Consistency::Linearizable
        }
    }

    /// Explains that the messages on a page may be out of date, if they are.
    pub fn staleness_notice(&self) -> Html {
        html! {
            @if self.consistency() == v1::Consistency::Local {
                (ui::notice(Tone::Warn, html! {
                    "This stream has no quorum, or another cluster writes it. The page was read from the "
                    "replicas that respond, and may be missing messages."
                }))
            }
        }
    }

    /// Builds a page for one of the stream's tabs.
    pub fn page(&self, tab: Tab, body: Html) -> Page {
        self.in_section(&self.spec().name, self.with_header(tab, &body))
    }

    /// Builds a page below the stream, without its tabs.
    pub fn subpage(&self, title: &str, body: Html) -> Page {
        self.in_section(title, body).below(&self.spec().name, &self.url)
    }

    fn in_section(&self, title: &str, body: Html) -> Page {
        match buckets::name_of(&self.stream) {
            Some(_) => Page::new(Section::Buckets, title, body).below("Buckets", "/buckets"),
            None => Page::new(Section::Streams, title, body).below("Streams", "/streams"),
        }
    }

    fn with_header(&self, current: Tab, body: &Html) -> Html {
        let (stream, spec) = (&*self.stream, self.spec());
        let (may_read, is_bucket) = (self.allows(Action::Read), buckets::name_of(stream).is_some());
        let may_publish = self.may_write(Action::Publish);
        let may_create_consumer = self.allows(Action::Consume) || self.allows(Action::Manage);
        let (action_path, action, is_allowed) = match current {
            Tab::Overview | Tab::Messages => ("/publish", "Publish", may_publish),
            Tab::Keys => ("/keys/new", "Add key", may_publish),
            Tab::Consumers => ("/new-consumer", "Create consumer", may_create_consumer),
            Tab::Settings => ("/edit", "Edit", self.allows(Action::Manage)),
            Tab::Publish => ("", "", false),
        };
        let tabs = [
            (Tab::Overview, "", "Overview", true),
            (Tab::Keys, "/keys", "Keys", may_read && is_bucket),
            (Tab::Messages, "/messages", "Messages", may_read),
            (Tab::Consumers, "/consumers", "Consumers", true),
            (Tab::Settings, "/settings", "Settings", true),
        ];
        html! {
            div.heading #title {
                div {
                    h1 { span { (streams::qualified(stream, &spec.name)) } (streams::badges(stream)) }
                    p {
                        (streams::availability(stream.availability)) @if !spec.description.is_empty() {
                            span.clip { (spec.description) }
                        }
                    }
                }
                @if is_allowed { a.button.primary href={ (self.url) (action_path) } { (action) } }
            }
            nav.tabs #tabs aria-label="Stream" {
                @for (tab, path, title, is_shown) in tabs {
                    @if is_shown {
                        a href={ (self.url) (path) } aria-current=[(tab == current).then_some("page")] { (title) }
                    }
                }
            }
            (body)
        }
    }
}

pub async fn show(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let (overview, stream) = (&selected.overview, &*selected.stream);
    let consumers = overview.consumers(stream);
    let acknowledged = Series::sum(consumers.iter().map(|consumer| &consumer.ack_rate));
    let lines = [("Published", &stream.publish_rate), ("Acknowledged", &acknowledged)];
    let lines = &lines[..if consumers.is_empty() { 1 } else { 2 }];
    let oldest = stream.states().filter_map(|state| state.first_time_us).min();
    let offloaded: u64 = stream.states().map(|state| state.offloaded_bytes).sum();
    let waiting: u64 = stream.states().map(|state| state.waiting_bytes).sum();
    let newest = stream.states().filter_map(|state| state.last_time_us).max();
    let ago = |time: Option<u64>| format::optional(time, |time| format::ago(time, overview.time_us()));
    let (shards, pager) = paginate(call, &stream.shards)?;

    let head = html! {
        th { "Shard" } th.wide { "State" } th { "Leader" } th { "Replicas" }
        th.number.wide { "Sequences" } th.number { "Messages" } th.number.wide { "Size" }
    };
    let rows = html! { @for shard in shards { (shard_row(shard)) } };
    let body = html! {
        dl.stats #totals {
            (ui::stat("Messages", streams::total(stream, format::count(stream.messages)), html! {
                @if oldest.is_some() { "oldest " (ago(oldest)) }
            }))
            (ui::stat(
                "Size",
                streams::total(stream, format::bytes(stream.bytes)),
                format::plural(selected.spec().replicas.into(), "replica"),
            ))
            @if selected.spec().is_tiered() || offloaded > 0 {
                (ui::stat("Offloaded", streams::total(stream, format::bytes(offloaded)), html! {
                    (format::bytes(stream.bytes.saturating_sub(offloaded))) " local, " (format::bytes(waiting)) " waiting"
                }))
            }
            (ui::stat("Publish rate", chart::rate(overview.timeline(), &stream.publish_rate), html! {
                @if newest.is_some() { "last message " (ago(newest)) }
            }))
            (ui::stat(
                "Backlog",
                super::consumers::total_backlog(consumers.iter().copied()),
                format::plural(consumers.len() as u64, "consumer"),
            ))
        }
        (ui::card(
            "traffic",
            "Messages per second",
            html! {},
            chart::chart(overview.timeline(), Unit::PerSecond, lines),
        ))
        (ui::card("shards", "Shards", html! {}, html! { (ui::table(head, rows)) (pager) }))
        (regions::replication(overview, &[stream]))
    };
    selected.page(Tab::Overview, body).live(overview).reply()
}

fn shard_row(shard: &ShardOverview) -> Html {
    let (group, state) = (shard.group.as_deref(), shard.state.as_ref());
    let leader = group.and_then(|group| group.replicas.iter().find(|replica| replica.leader));
    let retained = state.filter(|state| state.floor < state.tail);
    html! {
        tr data-key=(shard.index) {
            td { strong { (shard.index) } @if let Some(group) = group { small.nowrap { "group " (group.group_id) } } }
            td.wide { (streams::availability(shard.availability)) }
            td.leader { (leader.map_or("none", |leader| &leader.node_name)) }
            td { @if let Some(group) = group { (replicas(group)) } }
            td.number.wide {
                (format::optional(
                    retained,
                    |at| format!("{} – {}", format::count(at.floor), format::count(at.tail - 1)),
                ))
            }
            td.number { (format::optional(state.map(|state| state.messages), format::count)) }
            td.number.wide { (format::optional(state.map(|state| state.bytes), format::bytes)) }
        }
    }
}

/// Renders the replicas of a Raft group, with the state and lag of those that are not current.
pub fn replicas(group: &v1::GroupReport) -> Html {
    let mut replicas: Vec<_> = group.replicas.iter().collect();
    replicas.sort_by_key(|replica| &replica.node_name);
    html! {
        span.replicas {
            @for replica in replicas {
                @let (tone, state) = replica_state(replica);
                span class={ "replica " (tone.class()) @if replica.leader { " is-leader" } }
                    title={ "Lag in log entries: " (format::optional(replica.lag_entries, format::count)) } {
                    (replica.node_name)
                    @if !replica.voter { " learner" }
                    @if !state.is_empty() { " " span { (state) } }
                }
            }
        }
        @if let Some(change) = &group.change {
            small { "Moving a replica: " (change.why) @if !change.waiting_for.is_empty() { "; " (change.waiting_for) } }
        }
    }
}

fn replica_state(replica: &v1::ReplicaReport) -> (Tone, String) {
    let (tone, state) = match replica.state() {
        ReplicaState::Current => (Tone::Good, ""),
        ReplicaState::Lagging => {
            let lag = match (replica.snapshot_bytes, replica.lag_entries) {
                (Some(sent), _) => format!("snapshot, {} sent", format::bytes(sent)),
                (None, Some(entries @ 1..)) => {
                    let time = format::duration(replica.lag_us.unwrap_or(0));
                    format!("behind by {} entries, {time}", format::count(entries))
                }
                (None, _) => "lagging".to_owned(),
            };
            return (Tone::Warn, lag);
        }
        ReplicaState::Offline => (Tone::Bad, "offline"),
        ReplicaState::Damaged => (Tone::Bad, "damaged"),
        ReplicaState::NotRunning => (Tone::Warn, "starting"),
        ReplicaState::Waiting => (Tone::Warn, "waiting"),
        ReplicaState::Unspecified => (Tone::Neutral, "unknown"),
    };
    (tone, state.to_owned())
}
