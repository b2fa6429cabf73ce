//! The web console's HTTP routes.
