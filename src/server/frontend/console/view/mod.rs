//! The building blocks of pages. The templates escape every value, so text that users wrote stays text.

pub mod chart;
pub mod format;
pub mod layout;
pub mod list;
pub mod message;
pub mod payload;
pub mod ui;

/// The meaning of a colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Good,
    Warn,
    Bad,
    Info,
    Neutral,
}

impl Tone {
    pub fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Warn => "warn",
            Self::Bad => "bad",
            Self::Info => "info",
            Self::Neutral => "neutral",
        }
    }
}
