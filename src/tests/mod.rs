//! Tests of the project as a whole: the docs match the code, and modules depend on each other in one direction only.

mod documentation;
mod file_sizes;
mod generated;
mod kinds;
mod module_rules;
