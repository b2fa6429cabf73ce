//! The interposed C library functions. Each calls the original directly unless a watched file is involved.

mod clock;
mod data;
mod guard;
mod names;
mod open;
mod space;
mod sync;
