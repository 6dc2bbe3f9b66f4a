//! Tests of the project as a whole: the docs match the code, and modules depend on each other in one direction only.

mod documentation;
mod generated;
mod module_rules;
