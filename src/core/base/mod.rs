//! Utilities shared by every layer of the server: task supervision, bounded queues, memory budgets, the clock, alarms,
//! error reasons and metric names.

mod abbreviate;
pub mod alarms;
pub mod blocking;
pub mod budget;
pub mod clock;
pub mod cluster_token;
mod error_chain;
pub mod io;
pub mod metric_names;
pub mod net;
pub mod principal;
pub mod reason;
pub mod tasks;

pub use abbreviate::abbreviate_list;
pub use alarms::{Alarm, AlarmKind, Alarms};
pub use budget::{ByteBudget, BytePermit};
pub use clock::{Clock, ManualClock};
pub use error_chain::error_chain;
pub use mainstem_macros::boxed;
pub use mainstem_protocol::backoff::Backoff;
pub use mainstem_protocol::retry::{self, RetryClass};
pub use principal::{ForwardedCaller, ForwardedMode, PeerAddress, Principal};
pub use reason::Reason;
pub use tasks::Tasks;
