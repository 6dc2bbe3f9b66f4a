//! The connection between replicas: HTTP over mutual TLS.
//!
//! All replicas of one operator share one self-signed [`certificate`], and accept no other. It has nothing to do with
//! the CA of agents or with `--plaintext`, so no agent, tenant or other operator can have it. A replica publishes its
//! address in its Lease. Whoever forges that address gets a failed handshake.
//!
//! | path | carries |
//! |---|---|
//! | `/v1/facts` | the facts of agents, to the leader ([`crate::agent_table`]) |
//! | `/v1/agents/…/custom-messages` | a custom message, to the replica of its agent ([`crate::custom_messages`]) |
//! | `/page/…` | the requests of the live page, to the leader ([`crate::ui`]) |

pub mod certificate;
pub mod client;
