//! The limit of open files, which also limits connections.

use std::io;

use super::{connection_limiter::EXTRA_CONNECTIONS, limits::Limits};

/// File descriptors for other purposes: the API server, the admin port, the runtime and the standard streams.
const RESERVED: u64 = 128;

/// Raises the soft limit of open files to the hard limit, and returns the new value.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    rlimit::increase_nofile_limit(u64::MAX)
}

impl Limits {
    /// Returns these limits with at most as many connections as `descriptors` file descriptors allow.
    #[must_use]
    pub fn within_descriptors(mut self, descriptors: u64) -> Self {
        let usable = descriptors.saturating_sub(RESERVED + EXTRA_CONNECTIONS as u64);
        let usable = usize::try_from(usable).unwrap_or(usize::MAX).max(1);
        self.connections = self.connections.min(usable);
        self.unreported = self.unreported.min(self.connections);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_descriptor_limit_lowers_the_connection_limits() {
        for (descriptors, connections, unreported) in
            [(1 << 20, 15_000, 2_000), (1_024, 640, 640), (384, 1, 1), (0, 1, 1)]
        {
            let limits = Limits::default().within_descriptors(descriptors);
            assert_eq!((limits.connections, limits.unreported), (connections, unreported), "{descriptors}");
        }
    }

    #[test]
    fn raises_the_soft_descriptor_limit_to_the_hard_limit() {
        let raised = raise_descriptor_limit().unwrap();
        let (soft, hard) = rlimit::getrlimit(rlimit::Resource::NOFILE).unwrap();
        assert_eq!((soft, soft), (hard, raised));
    }
}
