//! What a shard retains, as plainly as it can be said, and what its readers may be told of it.

use std::ops::Range;

/// Why a message is no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Gone {
    /// With everything before it.
    Trimmed,
    /// By its subject.
    Deleted,
}

#[derive(Debug)]
struct Message {
    subject: String,
    time: u64,
    /// Why, and by which change.
    gone: Option<(Gone, u64)>,
}

/// Every message that there ever was; the first one has sequence 1.
#[derive(Debug, Default)]
pub struct Retained {
    messages: Vec<Message>,
    changes: u64,
}

impl Retained {
    /// How many changes were made that took messages away.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The sequence that the next message gets.
    pub fn tail(&self) -> u64 {
        self.messages.len() as u64 + 1
    }

    pub fn publish(&mut self, subject: &str, time: u64) {
        self.messages.push(Message {
            subject: subject.to_owned(),
            time,
            gone: None,
        });
    }

    /// Each of these gives how many messages went.
    pub fn trim_below(&mut self, sequence: u64) -> u64 {
        self.take(Gone::Trimmed, |at, _| at < sequence)
    }

    pub fn expire(&mut self, upto: u64) -> u64 {
        self.take(Gone::Trimmed, |_, message| message.time <= upto)
    }

    pub fn delete(&mut self, subject: &str) -> u64 {
        self.take(Gone::Deleted, |_, message| message.subject == subject)
    }

    fn take(&mut self, how: Gone, goes: impl Fn(u64, &Message) -> bool) -> u64 {
        self.changes += 1;
        let mut count = 0;
        for (message, sequence) in self.messages.iter_mut().zip(1..) {
            if message.gone.is_none() && goes(sequence, message) {
                message.gone = Some((how, self.changes));
                count += 1;
            }
        }
        count
    }
}

/// What a reader received, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceivedEvent {
    Message {
        sequence: u64,
        subject: String,
        /// The changes that had been made when the read began.
        since: u64,
    },
    Truncated(Range<u64>),
    /// It has read everything below.
    Tail(u64),
}

/// Holds what a reader from the beginning was told against what there was: each message once and in order, none that was gone
/// before the read began, and each gap reported but for what was deleted by its subject or not asked for.
pub fn check(shard: &Retained, filter: Option<&str>, events: &[ReceivedEvent]) {
    let mut next = 1;
    let message = |sequence: u64| &shard.messages[sequence as usize - 1];
    let step_over = |range: Range<u64>, before: &ReceivedEvent| {
        for sequence in range {
            let message = message(sequence);
            let is_wanted = filter.is_none_or(|filter| filter == message.subject);
            let is_deleted = matches!(message.gone, Some((Gone::Deleted, _)));
            assert!(
                !is_wanted || is_deleted,
                "nothing was said of message {sequence}, {message:?}, before {before:?}"
            );
        }
    };
    for event in events {
        match event {
            ReceivedEvent::Message {
                sequence,
                subject,
                since,
            } => {
                assert!(*sequence >= next, "{event:?} came at {next}");
                step_over(next..*sequence, event);
                let message = message(*sequence);
                assert_eq!(*subject, message.subject, "{event:?}");
                assert!(
                    filter.is_none_or(|filter| filter == subject),
                    "{event:?} was not asked for"
                );
                assert!(
                    message.gone.is_none_or(|(_, change)| change > *since),
                    "{event:?} was gone before: {message:?}"
                );
                next = sequence + 1;
            }
            ReceivedEvent::Truncated(range) => {
                assert!(
                    next <= range.start && range.start < range.end,
                    "{event:?} came at {next}"
                );
                step_over(next..range.start, event);
                for sequence in range.clone() {
                    assert!(message(sequence).gone.is_some(), "{event:?}, but {sequence} is there");
                }
                next = range.end;
            }
            ReceivedEvent::Tail(tail) => {
                // One that is behind what the reader was told already says nothing new.
                step_over(next..*tail, event);
                next = next.max(*tail);
            }
        }
    }
}
