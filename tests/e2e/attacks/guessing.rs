//! Guessing credentials.

use std::time::Instant;

use futures::{StreamExt as _, stream};

use super::{SOON, TOKEN, World, keep_alive, report, try_both};
use crate::harness::{
    caller::{BOTH, Outcome},
    scripted::{full_report, new_uid},
};

/// Number of failures before an address is limited to one attempt per second.
const FREE: usize = 10;
const GUESSES: usize = 200;

#[tokio::test(flavor = "multi_thread")]
async fn rate_limits_credential_guessing_but_not_agents_with_valid_credentials() {
    let world = World::begin("guessing").await;
    let (uid, identity) = world.enrolled().await;
    let neighbour = world.caller().bearer(TOKEN);
    let live = new_uid();
    let mut socket = neighbour.websocket().await.expect("a member of the fleet");
    socket.exchange(&full_report(&live, "edge")).await;
    let session = keep_alive(socket, live);

    let began = Instant::now();
    let guesses = (0..GUESSES).map(|number| {
        let guesser = world.caller().beside(&neighbour).bearer(&format!("guess-number-{number}-of-very-many"));
        let transport = BOTH[number % 2];
        async move {
            let outcome = guesser.says(&full_report(&new_uid(), "edge"), transport).await;
            if let Outcome::Cut(error) = &outcome {
                println!("guess {number} over {transport:?} was cut: {error}");
            }
            outcome.word()
        }
    });
    let words: Vec<_> = stream::iter(guesses).buffer_unordered(8).collect().await;
    let looked_at = words.iter().filter(|word| *word == "401").count();
    let slowed = words.iter().filter(|word| *word == "429").count();
    let seconds = usize::try_from(began.elapsed().as_secs()).expect("it was short");
    assert_eq!(looked_at + slowed, GUESSES, "{words:?}");
    // Eight at a time may be on their way when the limit is reached.
    assert!((FREE..=FREE + 8 + seconds + 1).contains(&looked_at), "{looked_at} of {GUESSES} in {seconds} s");

    let certified = world.caller().beside(&neighbour).presenting(&identity);
    try_both("a certificate from the same address", &certified, &report(&uid), "served").await;
    try_both("the token from the same address", &neighbour, &full_report(&new_uid(), "edge"), "served").await;
    assert!(session.await.expect("it goes on"), "the session from the same address is undisturbed");
    let log = world.operator.log();
    assert!(!log.contains("guess-number-"), "no guess is in the log");
    let lines = log.lines().filter(|line| line.contains("UnknownToken")).count();
    assert!(lines < 20, "{lines} lines tell of it");
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_tokens_do_not_lock_out_a_service_account_behind_the_same_address() {
    let world = World::begin("forged-accounts").await;
    world.apply_account_fleet("pods");
    let (gateway, forged) = (world.caller(), world.account_token("pods"));
    world.scenario.fleet_is_ready("pods", SOON).await;
    for round in 0..3 {
        // Each round has a token that the operator has never seen.
        let genuine = world.caller().beside(&gateway).bearer(&world.account_token("pods"));
        let mut words = Vec::new();
        for number in 0..2 * FREE {
            let guesser = world
                .caller()
                .beside(&gateway)
                .bearer(&format!("{}{round}{number:03}AAAA", &forged[..forged.len() - 8]));
            words.push(guesser.says(&full_report(&new_uid(), "pods"), BOTH[1]).await.word());
        }
        assert!(words.contains(&"429".to_owned()), "{words:?}");
        try_both("a genuine token", &genuine, &full_report(&new_uid(), "pods"), "served").await;
    }
}
