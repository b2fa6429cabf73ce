//! Authentication and authorization of client requests.
