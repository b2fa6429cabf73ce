//! Decides who writes a stream that several clusters have: pure, from what a cluster's own copy is and what it hears from
//! another cluster. There are no clocks and no leases in this. Each decision is committed to the cluster's own catalog, which
//! refuses it if the copy has changed meanwhile.
//!
//! A cluster writes a stream in an epoch. The later of two epochs has the higher number, or was granted by the former writer,
//! or has the greater mark. Who hears of a later epoch than the own one stops. The reasons: docs/decisions/0074.

use crate::machine::meta::takes_messages;
use crate::wire::internal::{CopyRole, CopyState, StreamCopy, WriterEpoch};

/// How many marks of hand-overs that were given up are remembered.
const GIVEN_UP_MAX: usize = 16;

/// The first epoch of every stream.
const FIRST: WriterEpoch = WriterEpoch {
    number: 1,
    granted: false,
    mark: 0,
};

/// The epoch of a copy; `None` stands for the first one.
pub fn epoch_of(epoch: Option<WriterEpoch>) -> WriterEpoch {
    epoch.unwrap_or(FIRST)
}

fn order(epoch: Option<WriterEpoch>) -> (u64, bool, u64) {
    let epoch = epoch_of(epoch);
    (epoch.number, epoch.granted, epoch.mark)
}

/// Whether the first of two epochs is the later one.
pub fn is_later(one: Option<WriterEpoch>, other: Option<WriterEpoch>) -> bool {
    order(one) > order(other)
}

/// What a copy becomes when its cluster hears from `cluster` what that one's copy is. `None`: it stays as it is. A mirror goes over
/// to another writer only if it may.
pub fn hear(
    own: &StreamCopy,
    cluster: &str,
    theirs: &CopyState,
    may_follow: impl Fn(&str) -> bool,
) -> Option<StreamCopy> {
    // When it heard of this epoch, it could not go over to the cluster that writes in it.
    let was_left = own.role() == CopyRole::Mirror
        && theirs.role() == CopyRole::Writer
        && own.cluster != cluster
        && epoch_of(own.epoch).mark != 0
        && order(own.epoch) == order(theirs.epoch);
    if own.detached || !theirs.exists || !(was_left || is_later(theirs.epoch, own.epoch)) {
        return None;
    }
    let writer = match theirs.role() {
        // While it hands over, it names the cluster that asks.
        CopyRole::Writer | CopyRole::HandingOver => cluster,
        CopyRole::Mirror | CopyRole::Fenced | CopyRole::Aside => theirs.cluster.as_str(),
    };
    let following = |cluster: &str| {
        let next = StreamCopy {
            cluster: cluster.to_owned(),
            epoch: theirs.epoch,
            ..own.clone()
        };
        match own.hand_over != 0 && cluster != own.cluster {
            true => stop_asking(&next, format!("{cluster:?} writes the stream by now: promote it again")),
            false => next,
        }
    };
    match own.role() {
        // Nobody writes in an epoch without a mark: it is the number that a mirror has kept, see `follow`.
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced if epoch_of(theirs.epoch).mark == 0 => None,
        // Another cluster has gone on without this one; whoever follows it tells that, too.
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced => Some(StreamCopy {
            role: CopyRole::Fenced.into(),
            cluster: writer.to_owned(),
            epoch: theirs.epoch,
            hand_over: 0,
            ..own.clone()
        }),
        // The one that is followed may stop for good, as may its link.
        CopyRole::Mirror if own.cluster == cluster && may_follow(writer) => Some(following(writer)),
        // The next epoch gets a number above every one that was heard of.
        CopyRole::Mirror if own.cluster == cluster => Some(following(cluster)),
        // A third cluster has gone on in the place of the one that is followed. An epoch that was granted to this one may be waiting.
        CopyRole::Mirror => {
            let next = epoch_of(theirs.epoch);
            let went_elsewhere = next.granted && next.mark != own.hand_over;
            let may_go = own.hand_over == 0 || went_elsewhere || next.number > epoch_of(own.epoch).number + 1;
            (theirs.role() == CopyRole::Writer && may_go && may_follow(cluster)).then(|| following(cluster))
        }
        CopyRole::Aside => None,
    }
}

/// Fails for a mirror that has asked for the stream: what is granted then would have no taker.
fn check_idle(own: &StreamCopy) -> Result<(), String> {
    match own.role() == CopyRole::Mirror && own.hand_over != 0 {
        true => Err(format!("it asks {:?} to hand it over", own.cluster)),
        false => Ok(()),
    }
}

/// Makes a mirror follow another cluster's copy. `None`: it does already. If that one does not write the stream, either, it leads on to
/// the one that does: so the epoch counts as earlier than it is.
pub fn follow(own: &StreamCopy, cluster: &str) -> Result<Option<StreamCopy>, String> {
    match own.role() {
        CopyRole::Mirror if own.cluster == cluster => Ok(None),
        CopyRole::Mirror => {
            check_idle(own)?;
            Ok(Some(StreamCopy {
                cluster: cluster.to_owned(),
                epoch: Some(WriterEpoch {
                    number: epoch_of(own.epoch).number,
                    ..FIRST
                }),
                ..own.clone()
            }))
        }
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Fenced | CopyRole::Aside => Err("it is no mirror".into()),
    }
}

/// Begins to write the stream without asking anybody.
pub fn force(own: &StreamCopy, mark: u64) -> Result<StreamCopy, String> {
    match own.role() {
        CopyRole::Mirror | CopyRole::Fenced => Ok(StreamCopy {
            role: CopyRole::Writer.into(),
            cluster: String::new(),
            epoch: Some(WriterEpoch {
                // The next one may have been granted to some cluster, which does not know it yet.
                number: epoch_of(own.epoch).number + 2,
                granted: false,
                mark,
            }),
            hand_over: 0,
            ..own.clone()
        }),
        CopyRole::Writer => Err("this cluster writes it already".into()),
        CopyRole::HandingOver => Err("it is being handed over to another cluster; that ends within seconds".into()),
        CopyRole::Aside => Err("it keeps what was set aside, and takes nothing".into()),
    }
}

/// Begins to ask the writer to hand the stream over.
pub fn ask(own: &StreamCopy, mark: u64) -> Result<StreamCopy, String> {
    match own.role() {
        // Asked again, it waits for the answer to the first request.
        CopyRole::Mirror => Ok(StreamCopy {
            hand_over: if own.hand_over == 0 { mark } else { own.hand_over },
            refused: String::new(),
            ..own.clone()
        }),
        CopyRole::Fenced => Err(format!(
            "it does not follow the copy in {:?}, which writes the stream: let it rejoin first",
            own.cluster
        )),
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => force(own, mark),
    }
}

/// Gives up asking, because the writer has refused it for good.
pub fn stop_asking(own: &StreamCopy, refused: String) -> StreamCopy {
    StreamCopy {
        hand_over: 0,
        refused,
        ..own.clone()
    }
}

/// Takes the epoch that the former writer has granted. `None`: it is for another request, or this copy has gone another way
/// since.
pub fn accept(own: &StreamCopy, granted: WriterEpoch) -> Option<StreamCopy> {
    let is_meant = own.role() == CopyRole::Mirror
        && own.hand_over != 0
        && own.hand_over == granted.mark
        && !is_later(own.epoch, Some(granted));
    is_meant.then(|| StreamCopy {
        role: CopyRole::Writer.into(),
        cluster: String::new(),
        epoch: Some(granted),
        hand_over: 0,
        ..own.clone()
    })
}

/// The answer of the writer to a cluster that wants to go on in its place.
#[derive(Debug, Clone, PartialEq)]
pub enum HandOver {
    /// The copy must become this one first.
    Seal(Box<StreamCopy>),
    /// Nothing is written any more: the ends of the shards decide.
    Sealed,
    /// The cluster that asks has another epoch than the writer. It hears of this one soon, unless the request is an old one.
    NotYet,
    /// It was granted before.
    Granted(WriterEpoch),
    Refused(String),
}

/// What to answer to `cluster`, which asks with this mark while its copy is in this epoch. Only the epoch after that one is
/// granted: a request that comes late or twice is not granted again, and a promotion by force outranks the grant.
pub fn asked(own: &StreamCopy, cluster: &str, mark: u64, epoch: Option<WriterEpoch>) -> HandOver {
    if let Some(granted) = own.granted.filter(|granted| granted.mark == mark) {
        return match is_later(own.epoch, Some(granted)) {
            true => {
                HandOver::Refused("it was handed over, not taken in time, and written by another cluster since".into())
            }
            false => HandOver::Granted(granted),
        };
    }
    if own.given_up.contains(&mark) {
        return HandOver::Refused("it was not taken in time, and is written here again".into());
    }
    let is_other_epoch = order(epoch) != order(own.epoch);
    match own.role() {
        CopyRole::Writer if own.detached => HandOver::Refused("it is a stream of its own here".into()),
        CopyRole::Writer if is_other_epoch => HandOver::NotYet,
        CopyRole::HandingOver if own.hand_over == mark && is_other_epoch => HandOver::NotYet,
        CopyRole::Writer => HandOver::Seal(Box::new(StreamCopy {
            role: CopyRole::HandingOver.into(),
            cluster: cluster.to_owned(),
            hand_over: mark,
            ..own.clone()
        })),
        CopyRole::HandingOver if own.hand_over == mark => HandOver::Sealed,
        CopyRole::HandingOver => HandOver::Refused(format!("it is being handed over to {:?}", own.cluster)),
        CopyRole::Mirror | CopyRole::Fenced => HandOver::Refused(format!("{:?} writes it", own.cluster)),
        CopyRole::Aside => HandOver::Refused("it keeps what was set aside".into()),
    }
}

/// Hands a sealed stream over to the cluster that asked, and follows it from then on. Only if that one has everything.
pub fn grant(own: &StreamCopy) -> (StreamCopy, WriterEpoch) {
    let granted = WriterEpoch {
        number: epoch_of(own.epoch).number + 1,
        granted: true,
        mark: own.hand_over,
    };
    let copy = StreamCopy {
        role: CopyRole::Mirror.into(),
        epoch: Some(granted),
        hand_over: 0,
        granted: Some(granted),
        ..own.clone()
    };
    (copy, granted)
}

/// Writes a stream again that nobody has taken. The hand-over is never granted from then on.
pub fn reopen(own: &StreamCopy) -> Option<StreamCopy> {
    (own.role() == CopyRole::HandingOver).then(|| {
        let mut given_up = own.given_up.clone();
        given_up.push(own.hand_over);
        let excess = given_up.len().saturating_sub(GIVEN_UP_MAX);
        given_up.drain(..excess);
        StreamCopy {
            role: CopyRole::Writer.into(),
            cluster: String::new(),
            hand_over: 0,
            given_up,
            ..own.clone()
        }
    })
}

/// Makes a copy that another cluster has taken over a mirror of that one. A mirror stays one: it may have something of its own
/// that has to be set aside.
pub fn rejoin(own: &StreamCopy) -> Result<StreamCopy, String> {
    check_idle(own)?;
    match own.role() {
        CopyRole::Fenced | CopyRole::Mirror => Ok(StreamCopy {
            role: CopyRole::Mirror.into(),
            hand_over: 0,
            ..own.clone()
        }),
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => {
            Err("no other cluster is known to have taken it over".into())
        }
    }
}

/// Makes a mirror a stream of its own.
pub fn detach(own: &StreamCopy, mark: u64) -> Result<StreamCopy, String> {
    check_idle(own)?;
    match own.role() {
        CopyRole::Mirror | CopyRole::Fenced => {
            let forced = force(own, mark)?;
            Ok(StreamCopy {
                detached: true,
                ..forced
            })
        }
        CopyRole::Writer | CopyRole::HandingOver | CopyRole::Aside => Err("it is no mirror".into()),
    }
}

/// The state of a copy, as it is announced to other clusters.
pub fn copy_state(stream_id: &str, copy: Option<&StreamCopy>) -> CopyState {
    let copy = copy.cloned().unwrap_or_default();
    CopyState {
        stream_id: stream_id.to_owned(),
        exists: !copy.detached && copy.role() != CopyRole::Aside,
        role: match takes_messages(Some(&copy)) {
            true => CopyRole::Writer.into(),
            false => copy.role,
        },
        epoch: copy.epoch,
        cluster: copy.cluster,
        spec: None,
    }
}
