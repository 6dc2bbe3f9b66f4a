//! Tests the queue, the known Secrets and the limits per fleet.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Secret;
use kube::{
    core::PartialObjectMeta,
    runtime::watcher::Event::{self, Apply, Delete, Init, InitApply, InitDone},
};
use opamp_operator_api::{ObjectKey, agent::NotStored};

use super::{
    super::{
        queue::*,
        secret::{HASH_ANNOTATION, RedactedConfig},
    },
    agent, draft,
};

const TOO_MANY: SubmitResult = SubmitResult::Rejected(NotStored::TooMany);
const REFUSED: Option<NotStored> = Some(NotStored::Refused);

/// A notification: the number of the agent, the number of the text, and why it is not stored.
type Notification = (usize, usize, Option<NotStored>);

/// A queue for all namespaces, and a clock.
struct Bench {
    queue: EffectiveConfigQueue,
    now: Instant,
}

impl Bench {
    /// Creates a queue before the first list.
    fn unlisted() -> Self {
        Self { queue: EffectiveConfigQueue::new([None]), now: Instant::now() }
    }

    /// Creates a queue that has listed Secrets with these texts.
    fn with(kept: impl IntoIterator<Item = usize>) -> Self {
        let mut bench = Self::unlisted();
        bench.list(kept);
        bench
    }

    fn list(&mut self, kept: impl IntoIterator<Item = usize>) -> WatchChanges {
        self.sees(Init);
        for number in kept {
            self.sees(InitApply(shown(&draft(number))));
        }
        self.sees(InitDone)
    }

    fn sees(&mut self, event: Event<PartialObjectMeta<Secret>>) -> WatchChanges {
        self.queue.apply(&None, event)
    }

    fn put(&mut self, number: usize, by: usize) -> SubmitResult {
        self.queue.cancel(agent(by));
        self.queue.submit(draft(number), agent(by), self.now)
    }

    fn later(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    /// Writes the text that is due, and returns the notifications.
    fn write(&mut self, attempt: WriteResult) -> Vec<Notification> {
        let NextText::Now(draft) = self.queue.next(self.now) else { panic!("no text is due") };
        notifications(self.queue.finish_write(&draft, attempt, self.now).results)
    }

    /// Returns when the next write is due, or `None` if there is none.
    fn next_due(&self) -> Option<Instant> {
        match self.queue.next(self.now) {
            NextText::Now(_) => panic!("a text is due"),
            NextText::At(due) => Some(due),
            NextText::AfterEvent => None,
        }
    }
}

/// Returns the metadata of a written text, as the watch delivers it.
fn shown(draft: &RedactedConfig) -> PartialObjectMeta<Secret> {
    let mut metadata = draft.secret.metadata.clone();
    metadata.resource_version = Some("1".into());
    PartialObjectMeta { metadata, ..PartialObjectMeta::default() }
}

fn notifications(result: Vec<EffectiveConfigStorageResult>) -> Vec<Notification> {
    let agent = |uid| (0..1_000).find(|number| super::agent(*number) == uid).expect("one of ours");
    let text = |secret: &str| (0..1_000).find(|number| draft(*number).key.name == secret).expect("one of ours");
    let mut notifications: Vec<_> =
        result.into_iter().map(|result| (agent(result.agent), text(&result.secret), result.not_stored)).collect();
    notifications.sort_by_key(|(agent, ..)| *agent);
    notifications
}

fn waits(number: usize) -> SubmitResult {
    SubmitResult::Queued(Arc::from(draft(number).key.name.as_str()))
}

fn kept(number: usize) -> SubmitResult {
    SubmitResult::AlreadyStored(Arc::from(draft(number).key.name.as_str()))
}

fn keys(numbers: &[usize]) -> BTreeSet<ObjectKey> {
    numbers.iter().map(|number| draft(*number).key.clone()).collect()
}

#[test]
fn identical_effective_configs_cause_one_write() {
    let mut bench = Bench::with([]);
    for by in 0..3 {
        assert_eq!(bench.put(1, by), waits(1));
    }
    assert_eq!(bench.write(WriteResult::Done), [(0, 1, None), (1, 1, None), (2, 1, None)]);
    assert_eq!(bench.next_due(), None);
    assert_eq!(bench.put(1, 3), kept(1), "what was written is known before the watch shows it");
    assert_eq!(bench.sees(Apply(shown(&draft(1)))), WatchChanges::default());
    assert_eq!(bench.put(1, 4), kept(1));
}

#[test]
fn effective_configs_are_written_only_after_the_initial_list() {
    let mut bench = Bench::unlisted();
    assert_eq!(bench.put(1, 1), waits(1));
    assert_eq!(bench.put(2, 2), waits(2));
    assert_eq!(bench.next_due(), None);
    assert_eq!(bench.queue.stored(), None);
    bench.sees(Init);
    assert_eq!(
        notifications(bench.sees(InitApply(shown(&draft(1)))).results),
        [(1, 1, None)],
        "another replica has written it"
    );
    bench.sees(InitDone);
    assert!(bench.queue.next(bench.now) == NextText::Now(Box::new(draft(2))));
    assert_eq!(bench.queue.stored().map(|kept| kept.len()), Some(1));
}

#[test]
fn only_the_latest_effective_config_of_an_agent_is_written() {
    let mut bench = Bench::with([]);
    assert_eq!(bench.put(1, 1), waits(1));
    assert_eq!(bench.put(2, 1), waits(2));
    assert_eq!(bench.write(WriteResult::Done), [(1, 2, None)]);
    assert_eq!(bench.next_due(), None, "no agent runs the previous text");
    assert_eq!(bench.put(3, 1), waits(3));
    bench.queue.cancel(agent(1));
    assert_eq!(bench.next_due(), None);
}

#[test]
fn fleet_stores_at_most_100_effective_config_secrets() {
    let mut bench = Bench::with(0..99);
    assert_eq!(bench.put(99, 99), waits(99), "one that waits counts");
    assert_eq!(bench.put(100, 100), TOO_MANY);
    assert_eq!(bench.put(5, 101), kept(5), "a stored text needs no space");
    assert_eq!(bench.write(WriteResult::Done), [(99, 99, None)]);
    assert_eq!(bench.put(100, 100), TOO_MANY);
    assert_eq!(bench.put(101, 102), TOO_MANY);
    assert_eq!(bench.queue.take_rejected_agents(), []);
    assert_eq!(bench.sees(Delete(shown(&draft(7)))).deleted, keys(&[7]));
    assert_eq!(bench.queue.take_rejected_agents(), [agent(100)], "one agent for each free Secret");
    assert_eq!(bench.put(100, 100), waits(100));
    assert_eq!(bench.queue.take_rejected_agents(), []);
}

#[test]
fn excess_effective_configs_are_rejected_after_the_initial_list() {
    let mut bench = Bench::unlisted();
    for number in 100..103 {
        assert_eq!(bench.put(number, number), waits(number));
    }
    let changes = bench.list(0..98);
    assert_eq!(changes.results.len(), 1);
    assert_eq!(changes.results[0].not_stored, Some(NotStored::TooMany));
}

#[test]
fn one_namespace_fills_nine_tenths_of_the_queue_of_16_mib() {
    let text = super::text(&[("", &format!("a: {}", "x".repeat((256 << 10) - "a: >-\n  \n".len())))]);
    let draft = RedactedConfig::of(&text, &super::fleet(), &[]).expect("a draft");
    let mut bench = Bench::with([]);
    let mut bytes = 0;
    for number in 0..100 {
        let draft = draft.of_another_fleet(&format!("{number:08x}"));
        let result = bench.queue.submit(draft, agent(number), bench.now);
        assert_eq!(result == SubmitResult::QueueFull, number >= 58, "{number}: {result:?}");
    }
    while let NextText::Now(draft) = bench.queue.next(bench.now) {
        bytes += draft.size;
        let _ = bench.queue.finish_write(&draft, WriteResult::Done, bench.now);
    }
    assert_eq!(bytes, 58 * (256 << 10));
    assert_eq!(bench.queue.take_rejected_agents(), [], "the caller asks the others again");
}

#[test]
fn deleted_effective_config_secret_is_reported_and_can_be_written_again() {
    let mut bench = Bench::with([1, 2]);
    assert_eq!(bench.sees(Delete(shown(&draft(1)))).deleted, keys(&[1]));
    assert_eq!(bench.put(1, 1), waits(1));
    bench.write(WriteResult::Done);
    assert_eq!(bench.list([2]).deleted, keys(&[1]), "written, and deleted before the watch has shown it");
    assert_eq!(bench.list([]).deleted, keys(&[2]), "deleted while the watch was broken");
}

#[test]
fn secret_written_during_a_list_is_known_again_when_the_watch_delivers_it() {
    let mut bench = Bench::with([]);
    bench.sees(Init);
    assert_eq!(bench.put(1, 1), waits(1));
    bench.write(WriteResult::Done);
    assert_eq!(bench.sees(InitDone).deleted, keys(&[1]), "the list does not contain it");
    assert_eq!(bench.sees(Apply(shown(&draft(1)))), WatchChanges::default());
    assert_eq!(bench.put(1, 2), kept(1));
}

#[test]
fn rejected_secret_write_is_retried_with_growing_delay_and_then_dropped() {
    let mut bench = Bench::with([]);
    bench.put(1, 1);
    let mut waits = Vec::new();
    loop {
        assert_eq!(bench.write(WriteResult::Refused), [(1, 1, REFUSED)]);
        let Some(time) = bench.next_due() else { break };
        waits.push((time - bench.now).as_secs());
        bench.now = time;
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64]);
    assert_eq!(bench.next_due(), None);
    bench.put(1, 1);
    bench.write(WriteResult::Refused);
    bench.later(1);
    assert_eq!(bench.write(WriteResult::Done), [(1, 1, None)]);
}

#[test]
fn postponed_secret_write_is_not_reported_as_refused() {
    let mut bench = Bench::with([]);
    bench.put(1, 1);
    for _ in 0..20 {
        assert_eq!(bench.write(WriteResult::Postponed), []);
    }
    assert_eq!(bench.write(WriteResult::Done), [(1, 1, None)]);

    bench.put(2, 2);
    bench.later(1);
    bench.put(3, 3);
    bench.later(1);
    assert_eq!(bench.write(WriteResult::Postponed), []);
    assert_eq!(bench.write(WriteResult::Done), [(3, 3, None)], "one that gets no answer does not block the others");
}

#[test]
fn occupied_secret_name_is_reported_as_refused() {
    let mut bench = Bench::with([]);
    bench.put(1, 1);
    assert_eq!(bench.write(WriteResult::Occupied), [(1, 1, REFUSED)]);
    let mut other = shown(&draft(2));
    other.metadata.annotations.get_or_insert_default().insert(HASH_ANNOTATION.into(), "another".into());
    bench.put(2, 2);
    assert_eq!(notifications(bench.sees(Apply(other)).results), [(2, 2, REFUSED)]);
    assert_eq!(bench.put(2, 2), SubmitResult::Rejected(NotStored::Refused));
}
