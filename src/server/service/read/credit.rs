//! Credit-based flow control for read sessions.

use std::time::Duration;

use tokio::time::Instant;

use crate::wire::v1;

/// Maximum time that a session waits for more credit to accumulate after it has run out.
///
/// A client may grant credit one message at a time. Using that credit immediately would send each message in a frame of
/// its own.
const COALESCE_DELAY: Duration = Duration::from_millis(5);
/// After a session has run out of credit, it resumes without delay once it has regained `1 / RESUME_DIVISOR` of its
/// peak credit.
const RESUME_DIVISOR: u64 = 4;

/// The number of messages and bytes that the client of a read session is willing to receive.
#[derive(Debug)]
pub(crate) struct Credit {
    left: v1::ReadCredit,
    /// The highest credit so far, in messages and in bytes.
    peak: v1::ReadCredit,
    /// The credit ran out, and the client has not yet granted enough for sending to resume without delay.
    is_scarce: bool,
    /// Time at which sending resumes even if the client has granted only a little credit.
    coalesce_until: Option<Instant>,
}

impl Credit {
    pub(crate) fn new(granted: v1::ReadCredit) -> Self {
        Self {
            left: granted,
            peak: granted,
            is_scarce: false,
            coalesce_until: None,
        }
    }

    pub(crate) fn messages(&self) -> u64 {
        self.left.messages
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.left.bytes
    }

    pub(crate) fn grant(&mut self, more: v1::ReadCredit) {
        self.left.messages = self.left.messages.saturating_add(more.messages);
        self.left.bytes = self.left.bytes.saturating_add(more.bytes);
        self.peak.messages = self.peak.messages.max(self.left.messages);
        self.peak.bytes = self.peak.bytes.max(self.left.bytes);
        let is_enough = self.left.messages >= self.peak.messages / RESUME_DIVISOR
            && self.left.bytes >= self.peak.bytes / RESUME_DIVISOR;
        if self.is_scarce && !self.is_used_up() {
            self.is_scarce = !is_enough;
            self.coalesce_until
                .get_or_insert_with(|| Instant::now() + COALESCE_DELAY);
        }
    }

    pub(crate) fn spend(&mut self, messages: u64, bytes: u64) {
        self.left.messages = self.left.messages.saturating_sub(messages);
        self.left.bytes = self.left.bytes.saturating_sub(bytes);
        self.is_scarce = self.is_used_up();
        self.coalesce_until = None;
    }

    /// Records that the client will grant no more credit.
    pub(crate) fn close(&mut self) {
        self.is_scarce = false;
    }

    pub(crate) fn is_used_up(&self) -> bool {
        self.left.messages == 0 || self.left.bytes == 0
    }

    /// Returns `true` if messages may be sent now.
    pub(crate) fn may_send(&self) -> bool {
        !self.is_used_up() && self.coalescing_until().is_none()
    }

    /// Returns the time at which sending resumes even without more credit, if credit is being accumulated.
    pub(crate) fn coalescing_until(&self) -> Option<Instant> {
        if !self.is_scarce || self.is_used_up() {
            return None;
        }
        self.coalesce_until.filter(|at| *at > Instant::now())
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
    async fn small_credits_are_coalesced() {
        let mut flow = Credit::new(credit(1_000));
        assert!(flow.may_send());
        flow.spend(1_000, 10);
        let (mut frames, mut given) = (0, 0);
        while given < 1_000 {
            assert!(!flow.may_send());
            flow.grant(credit(1));
            given += 1;
            if flow.may_send() {
                frames += 1;
                flow.spend(flow.messages(), 0);
            }
        }
        assert_eq!(frames, 4);
        flow.grant(credit(1));
        assert!(!flow.may_send());
        tokio::time::sleep_until(flow.coalescing_until().expect("credit is being coalesced")).await;
        assert!(flow.may_send(), "one message is sent when no more credit comes");
    }

    #[tokio::test(start_paused = true)]
    async fn single_message_credit_is_used_immediately() {
        let mut flow = Credit::new(credit(0));
        for _ in 0..3 {
            assert!(flow.is_used_up());
            flow.grant(credit(1));
            assert!(flow.may_send());
            flow.spend(1, 5);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn remaining_credit_is_used_after_close() {
        let mut flow = Credit::new(credit(1_000));
        flow.spend(1_000, 0);
        flow.grant(credit(5));
        assert!(!flow.may_send());
        flow.close();
        assert!(flow.may_send());
    }
}
