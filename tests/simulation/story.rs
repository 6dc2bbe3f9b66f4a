//! Tells what happens, in words. The test prints the story of a seed that fails.

use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    hash::{DefaultHasher, Hash, Hasher as _},
};

use crate::Moment;

thread_local! {
    static NOW: Cell<Moment> = Cell::default();
    static TRACE: RefCell<DefaultHasher> = RefCell::default();
}

pub fn set_time(now: Moment) {
    NOW.set(now);
}

pub fn tell(what: impl Display) {
    println!("{:6.1} s  {what}", NOW.get().as_secs_f64());
}

/// Adds a request or a message to the trace, which has too many of them to read.
pub fn trace(detail: impl Hash) {
    TRACE.with_borrow_mut(|trace| (NOW.get(), detail).hash(trace));
}

pub fn trace_digest() -> u64 {
    TRACE.with_borrow(DefaultHasher::finish)
}
