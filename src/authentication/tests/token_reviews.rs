//! Answers the `TokenReview` requests of a fake API server.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fake_api_server::{ApiServer, Reaction, Request};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// How the server answers.
#[derive(Clone, Copy, Default)]
pub(super) enum Reviewing {
    /// Answers after 2 ms, so that concurrent requests can arrive.
    #[default]
    Well,
    /// Answers after 250 ms.
    Slow,
    /// Answers with this status code.
    Failing(u16),
    /// Never answers.
    Silent,
}

/// The user name and the audiences of a valid token.
struct Account {
    user: String,
    audiences: Vec<String>,
}

/// Clones share the accounts.
#[derive(Clone)]
pub(super) struct TokenReviews {
    server: ApiServer,
    accounts: Arc<Mutex<BTreeMap<String, Account>>>,
    reviewing: Arc<Mutex<Reviewing>>,
}

impl TokenReviews {
    pub(super) fn serve(server: &ApiServer) -> Self {
        let reviews = Self { server: server.clone(), accounts: Arc::default(), reviewing: Arc::default() };
        let (delaying, answering) = (reviews.clone(), reviews.clone());
        server.intercept(move |request| is_review(request).then(|| delaying.delay()));
        server.intercept(move |request| is_review(request).then(|| answering.answer(&request.body)));
        reviews
    }

    /// Makes a token valid.
    pub(super) fn know(&self, token: &str, user: &str, audiences: &[&str]) {
        let audiences = audiences.iter().map(ToString::to_string).collect();
        self.accounts.lock().insert(token.into(), Account { user: user.into(), audiences });
    }

    pub(super) fn forget(&self, token: &str) {
        self.accounts.lock().remove(token);
    }

    pub(super) fn set(&self, reviewing: Reviewing) {
        *self.reviewing.lock() = reviewing;
    }

    /// Returns the audiences of each review since the last call. Clears the server's log of requests.
    pub(super) fn take_audiences(&self) -> Vec<Value> {
        let reviews = self.server.take_requests().into_iter().filter(is_review);
        reviews.map(|review| review.body["spec"]["audiences"].clone()).collect()
    }

    fn delay(&self) -> Reaction {
        let is_slow = matches!(*self.reviewing.lock(), Reviewing::Slow);
        Reaction::Delay(Duration::from_millis(if is_slow { 250 } else { 2 }))
    }

    fn answer(&self, review: &Value) -> Reaction {
        match *self.reviewing.lock() {
            Reviewing::Silent => Reaction::LoseRequest,
            Reviewing::Failing(code) => Reaction::fail(code),
            Reviewing::Well | Reviewing::Slow => {
                let mut review = review.clone();
                review["status"] = self.status_of(&review["spec"]);
                Reaction::Answer(review)
            }
        }
    }

    /// Returns the same status as the real API server: a review for the wrong audience is not a failed request, and
    /// `audiences` is the intersection.
    fn status_of(&self, spec: &Value) -> Value {
        let accounts = self.accounts.lock();
        let Some(Account { user, audiences }) = spec["token"].as_str().and_then(|token| accounts.get(token)) else {
            return json!({"user": {}, "error": "canary"});
        };
        let asked = spec["audiences"].as_array().expect("audiences");
        let both: Vec<_> = asked.iter().filter(|it| audiences.iter().any(|audience| *it == audience)).collect();
        if both.is_empty() {
            return json!({"user": {}, "error": "canary"});
        }
        json!({"authenticated": true, "user": {"username": user}, "audiences": both})
    }
}

fn is_review(request: &Request) -> bool {
    request.resource == "tokenreviews"
}
