//! A reference model of a shard's retained messages, used to check what readers receive.

use std::ops::Range;

/// How a message was removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Gone {
    /// Removed together with all earlier messages.
    Trimmed,
    /// Removed by subject.
    Deleted,
}

#[derive(Debug)]
struct Message {
    subject: String,
    time: u64,
    /// How the message was removed, and the number of the change that removed it.
    gone: Option<(Gone, u64)>,
}

/// Every message that was ever published, starting at sequence 1.
#[derive(Debug, Default)]
pub struct Retained {
    messages: Vec<Message>,
    changes: u64,
}

impl Retained {
    /// Returns the number of removal operations so far.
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

    /// Trims the messages below `sequence`. Like the other removal methods, returns the number of messages removed.
    pub fn trim_below(&mut self, sequence: u64) -> u64 {
        self.take(Gone::Trimmed, |at, _| at < sequence)
    }

    pub fn expire(&mut self, upto: u64) -> u64 {
        self.take(Gone::Trimmed, |_, message| message.time <= upto)
    }

    pub fn delete(&mut self, subject: &str) -> u64 {
        self.take(Gone::Deleted, |_, message| message.subject == subject)
    }

    fn take(&mut self, how: Gone, matches: impl Fn(u64, &Message) -> bool) -> u64 {
        self.changes += 1;
        let mut count = 0;
        for (message, sequence) in self.messages.iter_mut().zip(1..) {
            if message.gone.is_none() && matches(sequence, message) {
                message.gone = Some((how, self.changes));
                count += 1;
            }
        }
        count
    }
}

/// An event that a reader received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceivedEvent {
    Message {
        sequence: u64,
        subject: String,
        /// The value of `Retained::changes` when the read started.
        since: u64,
    },
    Truncated(Range<u64>),
    /// The reader has caught up to this sequence.
    Tail(u64),
}

/// Checks the events of a reader that started at the beginning. Each message must arrive once and in order, and must
/// not have been removed before the read started. Every gap must be reported, unless its messages were deleted by
/// subject or excluded by the filter.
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
                "message {sequence}, {message:?}, was silently skipped before {before:?}"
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
                    "{event:?} does not match the filter"
                );
                assert!(
                    message.gone.is_none_or(|(_, change)| change > *since),
                    "{event:?} was removed before the read: {message:?}"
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
                // A tail below the reader's position has no effect.
                step_over(next..*tail, event);
                next = next.max(*tail);
            }
        }
    }
}
