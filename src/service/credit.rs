//! Credit-based flow control for read sessions.

use std::time::Duration;

use tokio::time::Instant;

use crate::wire::v1;

/// Maximum time to accumulate credit after it was exhausted.
///
/// A client may return credit one message at a time. Using it immediately would slice each message into a frame of its
/// own.
const GATHER: Duration = Duration::from_millis(5);
/// Accumulation ends early once the credit reaches the peak credit divided by this number.
const PART: u64 = 4;

/// The credit of one session.
#[derive(Debug)]
pub(super) struct Credit {
    left: v1::ReadCredit,
    /// The highest credit so far, in messages and in bytes.
    most: v1::ReadCredit,
    /// The credit was exhausted, and too little has been granted since.
    is_scarce: bool,
    /// Time at which scarce credit is used anyway.
    gathered: Option<Instant>,
}

impl Credit {
    pub(super) fn new(granted: v1::ReadCredit) -> Self {
        Self {
            left: granted,
            most: granted,
            is_scarce: false,
            gathered: None,
        }
    }

    pub(super) fn messages(&self) -> u64 {
        self.left.messages
    }

    pub(super) fn bytes(&self) -> u64 {
        self.left.bytes
    }

    pub(super) fn grant(&mut self, more: v1::ReadCredit) {
        self.left.messages = self.left.messages.saturating_add(more.messages);
        self.left.bytes = self.left.bytes.saturating_add(more.bytes);
        self.most.messages = self.most.messages.max(self.left.messages);
        self.most.bytes = self.most.bytes.max(self.left.bytes);
        let is_much = self.left.messages >= self.most.messages / PART && self.left.bytes >= self.most.bytes / PART;
        if self.is_scarce && !self.is_used_up() {
            self.is_scarce = !is_much;
            self.gathered.get_or_insert_with(|| Instant::now() + GATHER);
        }
    }

    pub(super) fn spend(&mut self, messages: u64, bytes: u64) {
        self.left.messages = self.left.messages.saturating_sub(messages);
        self.left.bytes = self.left.bytes.saturating_sub(bytes);
        self.is_scarce = self.is_used_up();
        self.gathered = None;
    }

    /// Records that the client will grant no more credit.
    pub(super) fn close(&mut self) {
        self.is_scarce = false;
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.left.messages == 0 || self.left.bytes == 0
    }

    /// Returns `true` if messages may be sent now.
    pub(super) fn may_send(&self) -> bool {
        !self.is_used_up() && self.gathering_until().is_none()
    }

    /// Returns the time at which sending resumes even without more credit, if credit is being accumulated.
    pub(super) fn gathering_until(&self) -> Option<Instant> {
        let gathered = self.gathered.filter(|_| self.is_scarce && !self.is_used_up());
        gathered.filter(|at| *at > Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credit(messages: u64) -> v1::ReadCredit {
        let bytes = messages * 100;
        v1::ReadCredit { messages, bytes }
    }

    /// Credit that is returned one message at a time results in few frames, and no message waits long.
    #[tokio::test(start_paused = true)]
    async fn small_credits_are_gathered() {
        let mut of = Credit::new(credit(1_000));
        assert!(of.may_send());
        of.spend(1_000, 10);
        let (mut frames, mut given) = (0, 0);
        while given < 1_000 {
            assert!(!of.may_send());
            of.grant(credit(1));
            given += 1;
            if of.may_send() {
                frames += 1;
                of.spend(of.messages(), 0);
            }
        }
        assert_eq!(frames, 4);
        of.grant(credit(1));
        assert!(!of.may_send());
        tokio::time::sleep_until(of.gathering_until().expect("credit is being coalesced")).await;
        assert!(of.may_send(), "one message is sent when no more credit comes");
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_for_one_message_at_a_time_gets_it_at_once() {
        let mut of = Credit::new(credit(0));
        for _ in 0..3 {
            assert!(of.is_used_up());
            of.grant(credit(1));
            assert!(of.may_send());
            of.spend(1, 5);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_left_when_the_client_closes_its_side_is_used() {
        let mut of = Credit::new(credit(1_000));
        of.spend(1_000, 0);
        of.grant(credit(5));
        assert!(!of.may_send());
        of.close();
        assert!(of.may_send());
    }
}
