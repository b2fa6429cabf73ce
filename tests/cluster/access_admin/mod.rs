//! Administration of users, the audit stream, namespace quotas and access through gateways.
