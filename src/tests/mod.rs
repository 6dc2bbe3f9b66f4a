//! Tests that the docs and the generated files match the code.

mod documentation;
mod generated;
