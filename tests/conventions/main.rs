//! Fast checks of the sources, the reference pages and the protocol. None of them starts a server.
#![allow(clippy::unwrap_used)]

mod api_index;
mod cli_reference;
mod docs_sync;
mod documented_names;
mod errors_documented;
mod golden_api;
mod help;
mod paths;
mod tidy;
mod version_table;
