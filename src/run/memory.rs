//! Finds the memory limit of the container, and divides it.

use std::{fs, path::Path};

use opamp::memory::MemoryBudget;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{counter::ConstCounter, gauge::ConstGauge},
};

/// The limit of a process without one, in bytes. The chart has the same default.
const DEFAULT_LIMIT: usize = 1 << 30;

/// Without a limit, cgroup v1 shows a number close to 2^63.
const UNLIMITED: usize = 1 << 60;

/// How a replica divides its memory.
#[derive(Clone, Debug)]
pub struct ReplicaMemory {
    /// What tenants and their clients share: half of the limit.
    pub budget: MemoryBudget,
    /// The number of connections that nobody pays for yet: a sixth of the limit.
    pub unauthenticated_connections: usize,
}

impl ReplicaMemory {
    /// Divides a limit in bytes. The remaining third is for the program, for work in progress, and for memory that the
    /// allocator has not returned to the system.
    #[must_use]
    pub fn of(limit: usize) -> Self {
        let unauthenticated_connections = limit / 6 / opamp_server::Limits::UNAUTHENTICATED_BYTES;
        Self { budget: MemoryBudget::new(limit / 2), unauthenticated_connections }
    }
}

/// Returns the memory limit of this process in bytes, or [`DEFAULT_LIMIT`].
pub fn container_limit() -> usize {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(&cgroups, |path| fs::read_to_string(path).ok()).unwrap_or(DEFAULT_LIMIT)
}

/// Returns the limit of the process's own cgroup. A limit further up belongs to the pod or the node, so other
/// processes share it. `cgroups` is the text of `/proc/self/cgroup` (`cgroups(7)`).
fn cgroup_limit(cgroups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    cgroups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (mount, file) = match controllers {
            "" => (Path::new("/sys/fs/cgroup"), "memory.max"),
            "memory" => (Path::new("/sys/fs/cgroup/memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // A container without its own cgroup namespace has its group mounted at the root.
        let text = read(&mount.join(group.trim_start_matches('/')).join(file)).or_else(|| read(&mount.join(file)))?;
        text.trim().parse().ok().filter(|limit| *limit < UNLIMITED)
    })
}

impl Collector for ReplicaMemory {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let (limit, used) = (self.budget.limit() as u64, self.budget.used() as u64);
        encode_metric(
            &mut encoder,
            "memory_budget_bytes",
            "Memory that tenants and agents share",
            &ConstGauge::new(limit),
        )?;
        encode_metric(&mut encoder, "memory_reserved_bytes", "The part of the budget in use", &ConstGauge::new(used))?;
        let refusals = ConstCounter::new(self.budget.refusals());
        encode_metric(
            &mut encoder,
            "memory_refusals",
            "Reservations above the share of a client or namespace",
            &refusals,
        )
    }
}

fn encode_metric(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> std::fmt::Result {
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_limit_of_the_own_cgroup() {
        let (v1, v1_root) = ("4:memory:/pod/a\n0::/", "/sys/fs/cgroup/memory/memory.limit_in_bytes");
        for (case, cgroups, file, content, expected) in [
            ("v2 in a container", "0::/", "/sys/fs/cgroup/memory.max", "536870912\n", Some(512 << 20)),
            ("v2 on a host", "0::/a.service", "/sys/fs/cgroup/a.service/memory.max", "1024\n", Some(1024)),
            ("v2 without a limit", "0::/", "/sys/fs/cgroup/memory.max", "max\n", None),
            ("v1 in a container", v1, v1_root, "2147483648\n", Some(2 << 30)),
            ("v1 without a limit", v1, v1_root, "9223372036854771712\n", None),
            ("only the parent has a limit", "0::/pod/a", "/sys/fs/cgroup/pod/memory.max", "1024\n", None),
        ] {
            let read = |path: &Path| (path == Path::new(file)).then(|| content.to_owned());
            assert_eq!(cgroup_limit(cgroups, read), expected, "{case}");
        }
    }
}
