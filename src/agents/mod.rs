//! Agent objects.
//!
//! | module | job |
//! |---|---|
//! | [`cache`] | watches all Agents, and keeps a summary of each |
//! | [`status`] | builds the status of an Agent from what its replica knows; no I/O |
//! | [`writer`] | creates Agents and writes their status, within the budget of the API server |
//! | [`retention`] | decides how long an Agent is kept; no I/O |

pub mod cache;
pub mod retention;
pub mod status;
pub mod writer;
