//! The pages of the console, with one handler for each route.

pub mod access;
pub mod buckets;
pub mod clients;
pub mod consumer;
pub mod consumers;
pub mod edit;
pub mod failing;
pub mod messages;
pub mod nodes;
pub mod overview;
mod position;
pub mod publish;
pub mod regions;
mod search;
pub mod settings;
pub mod stream;
pub mod streams;
