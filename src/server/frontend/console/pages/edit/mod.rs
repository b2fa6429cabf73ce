//! The forms that change streams, consumers and keys. One handler shows each form and receives its submission.

pub mod consumer;
mod fields;
mod form;
pub mod key;
pub mod removal;
pub mod stream;
