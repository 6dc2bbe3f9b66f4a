//! Runs one agent, and lets an OpAMP server configure and upgrade it. `docs/supervisor.md` describes the behaviour.
//!
//! One loop in [`supervisor`] owns all state, and passes the server's offers on:
//!
//! * [`connection`] tries and stores connection settings, and has the certificate.
//! * [`packages`] verifies, downloads and unpacks executables.
//! * [`runner`] tries each new [`release`], and keeps a working one running. It gets the agent's files from
//!   [`rendition`], which asks [`collector`] and [`policy`], and processes from [`agent`].
//! * [`data_flow`] reports the counters of the collector that the runner has started.
//!
//! Only [`storage`] knows where files are. These words have one meaning each:
//!
//! * A *change* is one offer: a configuration, a package, or destinations.
//! * A *release* has one of each, and is what the server has contributed to the agent.
//! * A *rendition* is the files that a release and the local files give.
//! * A *launch* is an executable and a rendition: what a process of the agent runs.
//! * A *build* is what an executable says about itself.

mod agent;
mod check;
mod collector;
mod command_line;
mod connection;
mod data_flow;
mod description;
mod host;
mod packages;
mod policy;
mod release;
mod rendition;
mod runner;
mod settings;
mod storage;
mod supervisor;
mod yaml;

pub use command_line::main;
