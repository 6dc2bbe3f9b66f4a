//! What a collector does with its data, and which counters it then has. Only its agent's reports reach the operator.

use std::{ops::Range, time::Duration};

use opamp::data_flow::{
    Signal,
    meter::{ExporterReading, Reading, SignalReading},
};

use crate::{Moment, content::Loss};

/// The items that arrive in an average second.
const RATE: u64 = 50;

/// When items arrive at a collector.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Traffic {
    Steady,
    /// All at once, with this time in between.
    Bursty(Duration),
    Idle,
}

/// How the backend of all collectors is down.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BackendFault {
    /// Items wait in the queues.
    Unreachable,
    /// Exporters give their items up.
    Rejects,
}

/// The counters of one run.
#[derive(Default)]
pub struct Collector {
    loss: Option<Loss>,
    accepted: u64,
    refused: u64,
    queued: u64,
    sent: u64,
    failed: u64,
}

impl Traffic {
    /// Returns how many items arrive in this time.
    pub fn items(self, time: Range<Moment>) -> u64 {
        self.total(time.end) - self.total(time.start)
    }

    fn total(self, now: Moment) -> u64 {
        match self {
            // The remainder makes no two reports alike.
            Self::Steady => RATE * now.as_secs() + now.as_secs().pow(2) % 23,
            Self::Bursty(pause) => RATE * (now.as_secs() - now.as_secs() % pause.as_secs()),
            Self::Idle => 0,
        }
    }
}

impl Collector {
    pub fn new(loss: Option<Loss>) -> Self {
        Self { loss, ..Self::default() }
    }

    /// Returns whether a backend has got anything from it.
    pub fn has_delivered(&self) -> bool {
        self.sent > 0
    }

    /// Returns whether it has shown what the agent does with a good configuration.
    pub fn is_baseline(&self) -> bool {
        self.loss.is_none() && self.has_delivered()
    }

    pub fn receive(&mut self, items: u64, backend: Option<BackendFault>) {
        if self.loss == Some(Loss::RefusingReceivers) {
            self.refused += items;
            return;
        }
        self.accepted += items;
        self.queued += if self.loss == Some(Loss::Filter) { items / 10 } else { items };
        match (self.loss, backend) {
            (Some(Loss::Nop), _) => self.queued = 0,
            (Some(Loss::DeadEndpoint), _) | (_, Some(BackendFault::Unreachable)) => {}
            (Some(Loss::RefusedToken), _) | (_, Some(BackendFault::Rejects)) => {
                self.failed += std::mem::take(&mut self.queued);
            }
            (_, None) => self.sent += std::mem::take(&mut self.queued),
        }
    }

    pub fn reading(&self) -> Reading {
        let Self { loss, accepted, refused, queued, sent, failed } = *self;
        let (name, queue) = if loss == Some(Loss::Nop) { ("nop", None) } else { ("otlp", Some(queued)) };
        let exporter = ExporterReading { received: accepted, sent, failed, queue, ..ExporterReading::default() };
        let exporters = [(name.into(), exporter)].into();
        [(Signal::MetricPoints, SignalReading { intake: 1, accepted, refused, exporters })].into()
    }
}
