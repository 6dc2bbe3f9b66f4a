//! Rules with which a test changes how the server answers: faults, delays and special paths.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde_json::Value;

use crate::{Failure, Request};

/// What a rule does with a request.
#[derive(Clone, Debug)]
pub enum Reaction {
    /// Waits, and then passes the request to the next rule.
    Delay(Duration),
    /// Answers with this body, without processing the request.
    Answer(Value),
    /// Answers with this failure, without processing the request.
    Fail(Failure),
    /// Refuses the connection.
    RefuseConnection,
    /// Neither processes the request nor answers it.
    LoseRequest,
    /// Processes the request, but never answers it.
    LoseResponse,
}

impl Reaction {
    /// Returns the reaction that fails with this HTTP status code.
    #[must_use]
    pub const fn fail(code: u16) -> Self {
        Self::Fail(Failure::new(code))
    }
}

/// A rule of a server. It applies until [`Self::remove`] is called, even if this handle is dropped.
pub struct Rule {
    rules: Rules,
    number: usize,
}

impl Rule {
    /// Ends the rule. A request that it has lost stays lost.
    pub fn remove(self) {
        self.rules.0.lock().by_number.remove(&self.number);
    }
}

/// The rules of a server. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Rules(Arc<Mutex<NumberedRules>>);

#[derive(Default)]
struct NumberedRules {
    by_number: BTreeMap<usize, Decide>,
    next_number: usize,
}

type Decide = Box<dyn FnMut(&Request) -> Option<Reaction> + Send>;

impl Rules {
    pub(crate) fn add(&self, decide: Decide) -> Rule {
        let mut rules = self.0.lock();
        let number = rules.next_number;
        rules.next_number += 1;
        rules.by_number.insert(number, decide);
        Rule { rules: self.clone(), number }
    }

    /// Asks the rules from this number on. Returns the first reaction, and the number of its rule.
    pub(crate) fn first_reaction(&self, request: &Request, from: usize) -> Option<(usize, Reaction)> {
        let mut rules = self.0.lock();
        rules.by_number.range_mut(from..).find_map(|(number, decide)| Some((*number, decide(request)?)))
    }
}
