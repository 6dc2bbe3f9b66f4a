//! Limits the work and the memory of the checks for one revision, because tenants choose the files.

/// Maximum number of renderings: four templates for each sample agent.
const MAX_RENDERINGS: usize = 128;
/// The fuel of one rendering, a tenth of that for a real agent. Placeholders are short, so about 1,000 tags fit.
pub(super) const FUEL_PER_RENDERING: u64 = 10_000;
/// Maximum of all bytes that are read and of the weights of all documents. It is enough for all sample agents if the
/// files have some tens of kilobytes, as large real ones do.
const MAX_WORK: usize = 8 << 20;
/// Maximum weight of one agent's documents, which are in memory together. This is about 30,000 keys.
pub(super) const MAX_CONFIG_WEIGHT: usize = 2 << 20;
/// Maximum size of a file to parse, and of all templates together, in bytes.
pub(super) const MAX_TEXT_BYTES: usize = 256 << 10;

/// The checks must stop.
pub(super) struct TooCostly;

/// What the checks have used so far.
#[derive(Default)]
pub(super) struct Budget {
    renderings: usize,
    work: usize,
}

impl Budget {
    pub fn pay_for_rendering(&mut self) -> Result<(), TooCostly> {
        self.renderings += 1;
        if self.renderings > MAX_RENDERINGS { Err(TooCostly) } else { Ok(()) }
    }

    pub fn pay(&mut self, work: usize) -> Result<(), TooCostly> {
        self.work += work;
        if self.work > MAX_WORK { Err(TooCostly) } else { Ok(()) }
    }
}
