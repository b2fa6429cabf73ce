//! Selects the streams of a failover or failback, and derives each stream's next step from its current state. Nothing
//! else is remembered, so an interrupted command can be repeated.

use super::display_name;
use super::status::{describe_lag, describe_listing, state_name, warnings};
use crate::client::proto::{GetRegionStatusRequest, RegionStatus, RegionStream, RegionStreamState as State};
use crate::output;
use crate::units::{show_quantity, show_time_us};

/// Maximum lag at which a planned promotion starts.
const CAUGHT_UP_US: u64 = 1_000_000;
/// Maximum number of stream names in a warning.
const LISTED_NAMES_MAX: usize = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Planned,
    Forced,
    Failback,
}

/// A request that changes one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    CreateMirror,
    Rejoin,
    Promote,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    Run(Action),
    /// The mirror is being created or is catching up.
    Wait,
    /// The stream makes no progress for this reason, which may be temporary.
    Blocked(String),
    Impossible(String),
}

/// The streams that a command moves, and how it moves them.
pub(super) struct Selection {
    pub mode: Mode,
    pub ignore_standby: bool,
    pub query: GetRegionStatusRequest,
}

impl Selection {
    pub fn includes(&self, stream: &RegionStream) -> bool {
        // The server has applied explicit patterns.
        !self.query.patterns.is_empty()
            || match self.mode {
                Mode::Planned | Mode::Forced => stream.in_policy,
                Mode::Failback => stream.created_here,
            }
    }

    pub fn next_step(&self, stream: &RegionStream) -> Step {
        let (from, reason) = (&self.query.cluster, stream.reason.clone());
        if self.mode == Mode::Forced {
            return match stream.state() {
                State::WrittenHere => Step::Done,
                State::Mirrored | State::Stalled | State::Switching => Step::Run(Action::Promote),
                State::Pending => Step::Impossible("it has no mirror yet".to_owned()),
                State::Unprotected | State::Unspecified => Step::Impossible(reason),
                State::TakenOver => Step::Impossible(format!(
                    "the local copy has received nothing since {from} took it over; `mainstem mirror promote --force` \
                     promotes it anyway"
                )),
            };
        }
        match stream.state() {
            State::WrittenHere if stream.written_there => {
                Step::Blocked("both clusters write it; check that each grants the other the take-over right".to_owned())
            }
            State::WrittenHere => Step::Done,
            State::TakenOver => Step::Run(Action::Rejoin),
            State::Mirrored if stream.completeness().defect().is_some() => Step::Wait,
            State::Mirrored if stream.behind_us.is_some_and(|lag| lag <= CAUGHT_UP_US) => Step::Run(Action::Promote),
            State::Mirrored | State::Pending if reason.is_empty() => Step::Wait,
            State::Mirrored | State::Pending | State::Stalled => Step::Blocked(reason),
            State::Switching => Step::Blocked("a promotion is still in progress".to_owned()),
            State::Unprotected if !stream.in_policy && stream.written_there => Step::Run(Action::CreateMirror),
            State::Unprotected | State::Unspecified => Step::Impossible(reason),
        }
    }

    /// Describes the remaining steps for a stream.
    pub fn describe(&self, stream: &RegionStream) -> String {
        match self.next_step(stream) {
            Step::Done => "nothing".to_owned(),
            Step::Run(Action::CreateMirror) => "mirror, catch up, promote".to_owned(),
            Step::Run(Action::Rejoin) => "rejoin, catch up, promote".to_owned(),
            Step::Run(Action::Promote) if self.mode == Mode::Forced => "promote by force".to_owned(),
            Step::Run(Action::Promote) => "promote".to_owned(),
            Step::Wait => "catch up, promote".to_owned(),
            Step::Blocked(reason) => format!("wait: {reason}"),
            Step::Impossible(reason) => format!("cannot be moved: {reason}"),
        }
    }

    /// Describes whether moving a stream can lose acknowledged messages. The standby cannot know what the writer has done
    /// since the last contact, so a forced failover is never reported as safe without a condition.
    pub fn loss(&self, stream: &RegionStream) -> String {
        if self.mode != Mode::Forced || self.next_step(stream) == Step::Done {
            "none".to_owned()
        } else if stream.has_acknowledged {
            format!(
                "only if {} has lowered the level or changed the standby",
                self.query.cluster
            )
        } else if let Some(defect) = stream.completeness().defect() {
            format!("possible: {defect}")
        } else {
            "possible".to_owned()
        }
    }

    pub fn table(&self, streams: &[&RegionStream]) -> output::Table {
        let columns = if self.mode == Mode::Forced { 5 } else { 4 };
        let mut table =
            output::table(&["STREAM", "STATE", "BEHIND", "PLAN", "LOSS OF ACKNOWLEDGED MESSAGES"][..columns]);
        for stream in streams {
            let row = [
                display_name(stream),
                state_name(stream.state()).to_owned(),
                describe_lag(stream),
                self.describe(stream),
                self.loss(stream),
            ];
            table.add_row(row[..columns].to_vec());
        }
        table
    }

    /// Describes what moving `streams` may lose.
    pub fn risk(&self, region: &RegionStatus, streams: &[&RegionStream]) -> String {
        let from = &region.cluster;
        let streams = streams.iter().copied();
        if self.mode != Mode::Forced {
            let pause = "Publishes to each stream pause briefly.";
            // A stream that both clusters write must also rejoin, once this cluster has detected the takeover.
            let must_rejoin = |stream: &&RegionStream| {
                stream.state() == State::TakenOver || (stream.state() == State::WrittenHere && stream.written_there)
            };
            return match streams.filter(must_rejoin).count() {
                0 => format!("No message is lost. {pause}"),
                count => format!(
                    "{} must rejoin {from}. Acknowledged messages that exist only in this cluster are moved to streams named \
                     NAME-aside-N, and are not merged. {pause}",
                    show_quantity(count as u64, "stream")
                ),
            };
        }
        let promoted: Vec<_> = streams
            .filter(|stream| self.next_step(stream) == Step::Run(Action::Promote))
            .collect();
        let mut text = format!("{from} will not be contacted.");
        if let Some(contact) = promoted.iter().filter_map(|stream| stream.last_contact_us).min() {
            let behind = promoted.iter().filter_map(|stream| stream.behind_messages).sum();
            text += &format!(
                " At the last contact ({}), the mirrors were {} behind.",
                show_time_us(contact),
                show_quantity(behind, "message")
            );
        }
        let unknown = promoted
            .iter()
            .filter(|stream| stream.behind_messages.is_none())
            .count();
        if promoted.iter().any(|stream| stream.mirrored_durability) {
            text += &format!(" Mirrored durability will be lowered until {from} has rejoined.");
        }
        for stream in promoted
            .iter()
            .filter(|stream| !warnings(stream).is_empty())
            .take(LISTED_NAMES_MAX)
        {
            text += &format!(" {}: {}.", display_name(stream), warnings(stream).join("; "));
        }
        for stream in promoted
            .iter()
            .filter(|stream| !stream.former_copy.is_empty())
            .take(LISTED_NAMES_MAX)
        {
            text += &format!(
                " Messages that {} lacks may be in {}, which is kept.",
                display_name(stream),
                stream.former_copy
            );
        }
        if unknown > 0 {
            text += &format!(" The lag of {} is unknown.", show_quantity(unknown as u64, "mirror"));
        }
        format!(
            "{text} Messages that were not mirrored stay in {from}, which may have accepted more since, and stops \
             writing when it detects the promotion. Messages whose acks were not mirrored are redelivered. Any {}.",
            describe_listing(region)
        )
    }

    /// Returns the streams that are not selected and remain in the other cluster.
    pub fn left_behind<'a>(&self, region: &'a RegionStatus) -> Vec<&'a RegionStream> {
        let stays = |stream: &&RegionStream| !self.includes(stream) && stream.state() != State::WrittenHere;
        region.streams.iter().filter(stays).collect()
    }

    pub fn warn_of_left_behind(&self, region: &RegionStatus) {
        let streams = self.left_behind(region);
        if streams.is_empty() {
            return;
        }
        let mut names: Vec<_> = streams.iter().take(LISTED_NAMES_MAX).map(|s| display_name(s)).collect();
        if streams.len() > names.len() {
            names.push(format!("and {} more", streams.len() - names.len()));
        }
        let why = match self.mode {
            Mode::Planned | Mode::Forced => "do not match the policy",
            Mode::Failback => "are not part of a failover from this cluster",
        };
        output::warning(format!(
            "these streams stay in {} because they {why}: {}. To move them too, pass their names or a pattern",
            region.cluster,
            names.join(", ")
        ));
    }
}
