//! Suggestions for a stream name that does not exist.

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::failure::Failure;
use crate::client::Client;
use crate::client::model::subject::texts_overlap;
use crate::client::proto::{Stream, StreamSpec, StreamState};

/// The edit distance, ignoring case, if it is small enough for `typed` to be a typo of `known`.
pub(super) fn typo_distance(typed: &str, known: &str) -> Option<usize> {
    let allowed = (known.len() / 3).min(2);
    if typed.len().abs_diff(known.len()) > allowed {
        return None;
    }
    let distance = strsim::osa_distance(&typed.to_lowercase(), &known.to_lowercase());
    (distance <= allowed).then_some(distance)
}

fn active(streams: &[Stream]) -> impl Iterator<Item = &StreamSpec> {
    let active = streams.iter().filter(|stream| stream.state() != StreamState::Removed);
    active.filter_map(|stream| stream.spec.as_ref())
}

/// The stream that `name` is most likely a typo of.
pub(super) fn similar_stream<'a>(streams: &'a [Stream], name: &str) -> Option<&'a str> {
    let similar = active(streams).filter_map(|spec| Some((typo_distance(name, &spec.name)?, spec.name.as_str())));
    similar.min().map(|(_, name)| name)
}

/// Lists the streams with this subject or filter. If there is none, lists all streams, from which the caller derives a hint.
pub(super) async fn candidates_for_subject(client: &Client, subject: &str) -> Result<Vec<Stream>, Failure> {
    if crate::client::model::Filter::parse(subject).is_ok() {
        let streams = client.streams_with_subject(subject).await?;
        if stream_for_subject(&streams, subject).is_some() {
            return Ok(streams);
        }
    }
    Ok(client.list_streams("").await?)
}

/// The first stream with subjects that match this subject or filter.
pub(super) fn stream_for_subject<'a>(streams: &'a [Stream], subject: &str) -> Option<&'a str> {
    streams_for_subject(streams, subject).next()
}

pub(super) fn streams_for_subject<'a>(streams: &'a [Stream], subject: &str) -> impl Iterator<Item = &'a str> {
    let specs = active(streams).filter(move |spec| spec.subjects.iter().any(|filter| texts_overlap(filter, subject)));
    specs.map(|spec| spec.name.as_str())
}

// The stream that a command or its subcommand names, in an argument called `stream` or else `name`. Flattening this into
// a command adds no arguments. It must be the first field, because clap removes the values that it has parsed.
#[derive(Debug)]
pub(super) struct NamedStream(pub(super) String);

impl FromArgMatches for NamedStream {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let matches = matches.subcommand().map_or(matches, |(_, matches)| matches);
        let value = |id| matches.try_get_one::<String>(id).ok()?.cloned();
        Ok(Self(value("stream").or_else(|| value("name")).unwrap_or_default()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for NamedStream {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// Replaces the generic advice of STREAM_NOT_FOUND if the name is a subject, or resembles the name of a stream.
pub(super) async fn for_stream(client: &Client, name: String, result: Result<(), Failure>) -> Result<(), Failure> {
    let Err(failure) = result else { return Ok(()) };
    if !failure.has_reason("STREAM_NOT_FOUND") || name.is_empty() {
        return Err(failure);
    }
    let streams = client.list_streams_with("", true).await.unwrap_or_default();
    // For a removed stream, the generic advice to undelete it is right.
    if streams
        .iter()
        .filter_map(|s| s.spec.as_ref())
        .any(|spec| spec.name == name)
    {
        return Err(failure);
    }
    let by_name = if name.contains(['.', '*', '>']) {
        None
    } else {
        similar_stream(&streams, &name)
    };
    let hint = match (by_name, stream_for_subject(&streams, &name)) {
        (Some(stream), _) => format!("did you mean {stream}? `mainstem stream ls` lists the streams"),
        (None, Some(stream)) => format!(
            "{name} selects subjects of stream {stream}, and this command takes a stream name; for example, `mainstem sub \
             {stream} --filter '{name}'` reads those messages"
        ),
        (None, None) => return Err(failure),
    };
    Err(failure.hint(hint))
}
